"""Stacks that have been copied as text, and so refer to nothing of the program's. Must run on Python 3.6."""

from _codecs import unicode_escape_decode

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_DUMPED_FRAMES = 100
"""faulthandler's limit for each thread. Some releases do not mark that they have reached it."""


class Frame:
    """A parsed ``repr`` of a frame, such as ``<frame at 0x7f00, file 'train.py', line 12, code main>``."""

    __slots__ = ("file", "function", "line", "text", "thread")

    def __init__(self, thread: int, text: str) -> None:
        quoted_file, _, rest = text.partition(", file ")[2].rpartition(", line ")
        line, _, function = rest[:-1].partition(", code ")
        self.thread = thread
        self.text = text
        self.function = function
        self.file = _unescape(quoted_file[1:-1])
        # Some instructions have no line.
        self.line = int(line) if line.isdigit() else 0


class Stack:
    """A thread's frames, innermost first.

    It creates one Frame at a time. A list of them would often make the garbage collector run in the probe's thread.
    """

    __slots__ = ("_texts", "thread")

    def __init__(self, thread: int, texts: "list[str]") -> None:
        self.thread = thread
        self._texts = texts

    def __len__(self) -> int:
        return len(self._texts)

    def __getitem__(self, index: int) -> Frame:
        return Frame(self.thread, self._texts[index])

    def __iter__(self) -> "Iterator[Frame]":
        for text in self._texts:
            yield Frame(self.thread, text)

    def get_innermost(self, count: int) -> "Stack":
        return Stack(self.thread, self._texts[:count])

    def compute_hash(self) -> int:
        """Return a number that changes with any function, file or line. A frame's address does not count."""
        return hash("".join([text.partition(", file ")[2] for text in self._texts]))

    def find(self, function: str, file: "str | tuple[str, ...]" = "") -> "Frame | None":
        """Return the innermost call of a function in a file whose path ends with ``file``."""
        suffix = format_suffix(function)
        calls = (Frame(self.thread, text) for text in self._texts if text.endswith(suffix))
        return next((frame for frame in calls if frame.file.endswith(file)), None)


NO_STACK = Stack(0, [])


class Snapshot:
    """The stacks of some threads at one moment."""

    def __init__(self, texts: "dict[int, list[str]]", *, is_complete: bool = True) -> None:
        self._texts = texts
        self.is_complete = is_complete
        """False if frames or whole threads could not be read."""
        self.variables: "dict[str, object]" = {}  # noqa: UP037
        self.batch_counts: "list[int]" = []  # noqa: UP037

    def __iter__(self) -> "Iterator[Stack]":
        return map(self.get_stack, self._texts)

    def get_stack(self, thread: int) -> Stack:
        return Stack(thread, self._texts.get(thread, []))

    def can_see(self, thread: int) -> bool:
        return self.is_complete or thread in self._texts


def format_suffix(function: str) -> str:
    """Return the text with which every frame of a function ends."""
    return f", code {function}>"


def format_frame(function: str, file: str, line: object) -> str:
    """Return the text of a frame whose ``repr`` is not available."""
    return f"<frame, file {file!r}, line {line}{format_suffix(function)}"


def parse_dump(dump: str) -> Snapshot:
    """Parse the output of ``faulthandler.dump_traceback``."""
    texts: dict[int, list[str]] = {}
    frames: list[str] = []
    is_truncated = not dump.endswith("\n")
    for line in dump.splitlines():
        if line.startswith(("Thread 0x", "Current thread 0x")):
            thread = int(line.partition("0x")[2].split()[0], 16)
            frames = texts.setdefault(thread, [])
        elif line.startswith('  File "'):
            file, _, rest = _unescape(line).partition('"')[2].rpartition('", line ')
            number, _, function = rest.partition(" in ")
            frames.append(format_frame(function, file, number))
        elif line.strip() == "...":
            is_truncated = True
    is_deep = any(len(stack) >= MAX_DUMPED_FRAMES for stack in texts.values())
    return Snapshot(texts, is_complete=not (is_truncated or is_deep))


def _unescape(text: str) -> str:
    if "\\" not in text:
        return text
    return unicode_escape_decode(text.encode("latin-1", "backslashreplace"), "replace")[0]
