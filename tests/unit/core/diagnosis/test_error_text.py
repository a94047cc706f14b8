"""A rank's error keeps its location and its meaning, however Python printed it and however long it is."""

from unittest import TestCase

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.diagnosis.stderr import parse_stderr_tail, read_traceback_file
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.sanitize import abbreviate, shorten
from flodl_tw.core.wire.rank_errors import MAX_FIELD_CHARS, RankError, sanitize_field

CALLER = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n    load()\n'
SYNTAX = '  File "broken.py", line 3\n    def f(:\n          ^\nSyntaxError: invalid syntax\n'
SYNTAX_ERROR = RankError("SyntaxError", "invalid syntax", StackFrame.parse("broken.py:3 in <module>: def f(:"))
ADVICE = "Do it only if you got the file from a trusted source. " * 8
REFUSAL = "Unsupported global: GLOBAL transformers.training_args.TrainingArguments was not an allowed global"
WEIGHTS_ONLY = (
    "_pickle.UnpicklingError: Weights only load failed. \x1b[1mDo those steps only if you trust the source\x1b[0m.\n"
    f"\t(1) {ADVICE}\n\t(2) {ADVICE}\n\tWeightsUnpickler error: {REFUSAL}. {ADVICE}\n\nCheck the docs. {ADVICE[:150]}\n"
)
HEADING = "Error(s) in loading state_dict for Net:"
MISMATCHES = [
    f"size mismatch for encoder.layers.{number}.weight: copying a param with shape torch.Size([555, 8]) "
    "from checkpoint, the shape in current model is torch.Size([777, 8])."
    for number in range(9)
]


def read_both(text):
    return read_traceback_file(f"\n{text}".encode()), parse_stderr_tail(text.encode())


class SyntaxErrorTests(TestCase):
    def test_imported_module(self):
        self.assertEqual(read_both(CALLER + SYNTAX), (SYNTAX_ERROR, SYNTAX_ERROR))

    def test_script_has_no_traceback_header(self):
        for earlier in ("", "broken.py:1: SyntaxWarning: invalid escape\n  x = 1\n", f"{CALLER}OSError: survived\n"):
            self.assertEqual(parse_stderr_tail((earlier + SYNTAX).encode()), SYNTAX_ERROR)

    def test_place_in_a_torchscript_message_does_not_hide_the_exception(self):
        message = 'RuntimeError: \nundefined value y:\n  File "net.py", line 8\n    return y\n           ~ <--- HERE\n'
        error = parse_stderr_tail((CALLER + message).encode())
        self.assertEqual((error.type, error.line), ("RuntimeError", "train.py:1 in <module>: load()"))

    def test_evaluated_string_is_located_at_its_caller(self):
        for error in read_both(CALLER + SYNTAX.replace("broken.py", "<string>")):
            self.assertEqual(error.line, "train.py:1 in <module>: load()")


class LongMessageTests(TestCase):
    def test_reason_survives_the_advice_around_it(self):
        for error in read_both(CALLER + WEIGHTS_ONLY):
            self.assertIn("load failed. Do those steps only if you trust the source. (1)", error.message)
            self.assertIn(REFUSAL, error.message)

    def test_reason_survives_a_long_value(self):
        error = RankError("ValueError", sanitize_field("message", f"{list(range(999))} is not a valid shape"))
        self.assertRegex(error.message, r"^\[0, 1, .*, \d+,… \d+, .* 998\] is not a valid shape$")
        self.assertRegex(error.with_remark("a hint").message, r"is not a valid shape \(a hint\)$")

    def test_each_long_line_keeps_its_start(self):
        keys = ", ".join(f"layer{number}.weight" for number in range(99))
        message = sanitize_field("message", f"Error(s) in loading:\n\tMissing: {keys}\n\tUnexpected: {keys}")
        self.assertRegex(message, r"^Error\(s\) in loading: Missing: layer0.*,… Unexpected: layer0.*,…$")

    def test_size_mismatch_keeps_both_shapes(self):
        lists = [f"{kind} key(s): {'layer.weight, ' * 99}" for kind in ("Missing", "Unexpected")]
        for lines in (MISMATCHES, [*lists, *MISMATCHES], [*lists, MISMATCHES[0]]):
            for limit in (337, 580):
                message = shorten("\n\t".join([HEADING, *lines]), limit)
                self.assertIn(lines[0][:14], message)
                self.assertIn("[777, 8]", message)
                self.assertEqual(message.count("size mismatch"), message.count("[777, 8]"))

    def test_long_line_that_only_starts_like_another_is_cut(self):
        for start in ("Failed to", "2026-01-01 10:00:00"):
            self.assertIn("No space left", shorten(f"{start} save\n{start} write: No space left. {ADVICE * 2}", 580))

    def test_size_mismatches_may_differ_in_names_and_dimensions(self):
        lines = [MISMATCHES[0].replace("weight", name).replace(", 8", ", 8" * n) for n, name in enumerate("abcdef")]
        message = shorten("\n".join([HEADING, *lines]), 580)
        self.assertEqual(message.count("size mismatch"), message.count("[777"))

    def test_short_fact_between_lines_of_advice_stays_whole(self):
        fact = "Parameter indices which did not receive grad for rank 0: 2 3"
        self.assertIn(fact, shorten("\n".join([ADVICE * 2, f"If {ADVICE[:300]}", fact, f"Also {ADVICE[:200]}"]), 580))

    def test_end_keeps_its_negation(self):
        message = shorten(f"{list(range(99))} is not in the list of supported shapes", 100)
        self.assertRegex(message, "… not in the list of supported shapes$")

    def test_abbreviation_keeps_whole_sentences(self):
        denial = "SIGKILL often means a lack of host memory, but the kernel counted no OOM kill"
        for line, expected in (
            ("It failed. Try again.", "It failed. Try again."),
            (f"It failed. Try again. {ADVICE}", f"It failed. Try again. {ADVICE[:53]} …"),
            (f"{HEADING} (8, 1) vs. (8, 2). Try again.", f"{HEADING} (8, 1) vs. (8, 2). …"),
            (denial, denial),
            (" ".join([HEADING, *MISMATCHES]), f"{HEADING} {MISMATCHES[0]} …"),
        ):
            self.assertEqual(abbreviate(line, 40), expected)

    def test_log_keeps_its_ends_and_its_error(self):
        lines = [f"step {number}" for number in range(999)]
        lines[500] = "a.cu:7: error: no such type"
        expected = "step 0 step 1 step 2 step 3 … a.cu:7: error: no such type … step 998"
        self.assertEqual(sanitize_field("message", "\n".join(lines)), expected)

    def test_escape_sequences_are_removed(self):
        text = "\x1b[38:5:1ma\x1b(B\x1b[m \x1b]8;;http://x\x1b\\b\x1b]8;;\x07 \x1b[2Kc"
        for name in MAX_FIELD_CHARS:
            self.assertEqual(sanitize_field(name, text), "a b c")

    @given(st.lists(st.tuples(st.sampled_from(["x", "ab ", "error: ", "\n"]), st.integers(1, 700)), max_size=30))
    def test_result_fits_and_is_stable(self, runs):
        for limit in (94, 240, 337, 580):
            short = shorten("\n".join(text * count for text, count in runs), limit)
            self.assertLessEqual(len(short), limit)
            self.assertEqual(shorten(short, limit), short)
