"""The stacks of a program that uses an installed trainer. Half of each host's ranks wait in a subgroup."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from flodl_tw.agent.round.rank_location import build_location, omit_sent_path
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.rank_set import ALL_RANKS, RankSet
from flodl_tw.core.wire.extensions import RankLocation
from flodl_tw.core.wire.stacks import RankStack

PACKAGES = "/opt/env/lib/python3.11/site-packages"
LOOP_CODE = "batch_output = self.optimization.run(trainer.optimizers[0], batch_index, kwargs)"
TRAINER = (
    StackFrame("<module>", "/opt/job/train.py", 131, "sys.exit(main())"),
    StackFrame("main", "/opt/job/train.py", 120, "trainer.fit(model, datamodule=data, ckpt_path=args.resume)"),
    *(StackFrame(f"advance{n}", f"{PACKAGES}/trainer/loops/epoch_loop.py", 100 + n, LOOP_CODE) for n in range(14)),
)
LAYER = (
    StackFrame("_wrapped_call_impl", f"{PACKAGES}/torch/nn/modules/module.py", 1739, "return self._call_impl(*args)"),
    StackFrame("_call_impl", f"{PACKAGES}/torch/nn/modules/module.py", 1750, "return forward_call(*args, **kwargs)"),
    StackFrame("forward", "/opt/job/model.py", 212, "hidden = self.block(hidden, attention_mask=mask)"),
)
REDUCE = (
    StackFrame("reduce_mean", "/opt/job/utils.py", 20, "dist.all_reduce(value, group=group)"),
    StackFrame("wrapper", f"{PACKAGES}/torch/distributed/c10d_logger.py", 81, "return func(*args, **kwargs)"),
    StackFrame("all_reduce", f"{PACKAGES}/torch/distributed/distributed_c10d.py", 2811, "work.wait()"),
)
FRAMES = {
    "load": (StackFrame("load", "/opt/job/train.py", 71, "sample = self.shards[index].read()"),),
    "forward": (StackFrame("step", "/opt/job/train.py", 85, "output = self.model(inputs)"), *LAYER * 4, *REDUCE),
    "loss": (StackFrame("step", "/opt/job/train.py", 88, "mean_loss = utils.reduce_mean(loss)"), *REDUCE),
}
STACKS = {name: RankStack(0, "probe", (*TRAINER, *frames)[::-1]) for name, frames in FRAMES.items()}
LOCATIONS = {name: build_location(0, stack) for name, stack in STACKS.items()}


def _group_ranks(ranks: Sequence[int], hung_rank: int | None) -> dict[str, list[int]]:
    groups: dict[str, list[int]] = {}
    for rank in ranks:
        name = "load" if rank == hung_rank else ("forward", "loss")[rank % 2]
        groups.setdefault(name, []).append(rank)
    return groups


def list_locations(round_number: int, ranks: Sequence[int], hung_rank: int | None) -> Iterator[RankLocation]:
    sent: set[int] = set()
    groups = {"load": None, "forward": RankSet.from_ranks(ranks), "loss": ALL_RANKS}
    for name, members in _group_ranks(ranks, hung_rank).items():
        for rank in members:
            yield omit_sent_path(replace(LOCATIONS[name], round=round_number, rank=rank, group=groups[name]), sent)


def list_stack_groups(ranks: Sequence[int], hung_rank: int | None) -> list[object]:
    return [
        {"ranks": members, "stack": STACKS[name]._replace(rank=members[0]).to_json()}
        for name, members in _group_ranks(ranks, hung_rank).items()
    ]
