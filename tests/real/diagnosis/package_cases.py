"""Jobs of several files, in which the innermost frame does not tell the ranks apart."""

from tests.real.diagnosis.case import HANG, Case, Fact

PARSING = ("utils.reduce_sum(loss)", "= parse_losses(")
TRAINING = (*PARSING, "self.train_epoch()", "self.train_step(")
REDUCING = Fact(set(), "the mismatch is in the reduction of a loss", lines=PARSING)
VALIDATING = (Fact({2}, "validates", pattern="validate"), Fact({0, 1}, "train", lines=TRAINING))
IN_SUBGROUP = (
    Fact({1}, "waits for the other expert", lines=("self.count, self.experts",)),
    Fact({1}, "is in its group with rank 2", pattern=r"(?<!0, )\b1(-|, | and )2\b|for rank 2\b"),
    Fact({0, 2}, "reduce the losses", lines=PARSING),
)


def create(name, conditions, rank, *facts, program="segmenter", world_size=3, cause=HANG, **fields):
    return Case(
        f"package-{name}", program, conditions, world_size, rank, cause, facts=facts, may_name_nobody=True, **fields
    )


def expect_out_of_memory(*ranks):
    return (
        Fact(set(ranks), "ran out of memory", pattern="OutOfMemoryError"),
        Fact(set(ranks), "did so in the loss", lines=("raise torch.OutOfMemoryError",)),
    )


CASES = (
    create("exception", "out-of-memory installed", 1, *expect_out_of_memory(1), world_size=2, cause="3 GiB"),
    create("extra-loss", "extra-loss installed", 1, REDUCING, cause="mismatch", in_ci=True),
    create("short-shard", "short-shard", 2, *VALIDATING),
    create("blocked-cleanup", "out-of-memory final-barrier", 1, *expect_out_of_memory(1), world_size=2, in_ci=True),
    create("blocked-majority", "out-of-memory final-barrier", (0, 1), *expect_out_of_memory(0, 1)),
    create("idle-expert", "idle-expert", 2, *IN_SUBGROUP),
    create("nccl-short-shard", "short-shard nccl", 2, *VALIDATING, hints=("enqueued broadcast",), in_ci=True),
    create("nccl-blocked-cleanup", "out-of-memory final-barrier nccl", 1, *expect_out_of_memory(1)),
    create("nccl-idle-expert", "idle-expert nccl", 2, *IN_SUBGROUP),
    create(
        "trainer-evaluation", "own-clock", 0,
        Fact({0}, "evaluates", pattern="evaluat"),
        Fact({1}, "trains", pattern="training_step|backward"),
        program="finetune", world_size=2,
    ),
    create(
        "lightning-exception", "bad-label", 1,
        Fact({1}, "failed in the loss", lines=("cross_entropy(",)),
        Fact({1}, "called it from the step", lines=("= compute_loss(",)),
        program="classifier", world_size=2, cause=r"Target \d+ is out of bounds", in_ci=True,
    ),
    # Rank 1 trains inside an except clause.
    Case("package-healthy-in-handler", "segmenter", "no-checkpoint", 2, 1, steps=70),
)  # fmt: skip
