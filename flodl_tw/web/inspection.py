"""The responses to ``POST /stacks`` and ``POST /logs``."""

from __future__ import annotations

from flodl_tw.controller.agent_requests import REPLY_ERRORS
from flodl_tw.controller.controller import Controller
from flodl_tw.controller.stack_collector import request_stacks
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.output_tail import OutputTail, find_bar, format_lines
from flodl_tw.core.status.output_archive import RoundOutput
from flodl_tw.core.status.stack_groups import StackGroups
from flodl_tw.core.wire.requests import decode_base64
from flodl_tw.web.auth import HttpError


def _check_rank(rank: int, world_size: int) -> None:
    if rank >= world_size:
        raise HttpError(400, f"rank {rank} does not exist: use a rank from 0 to {world_size - 1}")


async def collect_stacks(controller: Controller, query: Fields) -> dict[str, object]:
    """Return the grouped stacks of all ranks, or of the query's ``rank``."""
    query.check_keys((), ("rank",))
    only = query.get_optional("rank", query.get_int)
    run = controller.run
    round_ = controller.run.round
    if round_ is None or run.state.has_ended:
        raise HttpError(409, "no world is training: stacks are available only during training")
    _check_rank(only or 0, round_.world.world_size)
    stall = run.hangs and run.hangs.stall
    groups = StackGroups(stall.rank if stall else None)
    await request_stacks(controller, groups, only)
    return {"round": round_.world.round, "groups": groups.to_json()}


async def read_logs(controller: Controller, query: Fields) -> dict[str, object]:
    """Return a rank's output from each round that the controller has kept.

    The query's ``offsets`` maps ``RUN_ID/ROUND`` to the byte offset at which to start reading (default 0).
    """
    query.check_keys(("rank",), ("offsets",))
    rank = query.get_int("rank")
    offsets = query.get_optional("offsets", query.get_object) or Fields({})
    rounds = controller.output.rounds
    if not rounds:
        raise HttpError(409, "no rank has started yet: try again when the world has formed")
    _check_rank(rank, max(output.world_size for output in rounds))
    has_ended = controller.run.is_over or controller.run.run_id != rounds[-1].run_id
    parts = [
        await _read_round(controller, output, member, rank, offsets)
        for output in rounds
        if (member := output.find_member(rank))
    ]
    return {"rounds": parts, "ended": has_ended}


async def _read_round(
    controller: Controller, output: RoundOutput, member: Member, rank: int, offsets: Fields
) -> dict[str, object]:
    key = f"{output.run_id}/{output.number}"
    offset = offsets.get_optional(key, offsets.get_int) or 0
    run = controller.run
    tail = OutputTail()
    problem = None
    if run.round is not None and run.round.members is output.members and not run.state.has_ended:
        try:
            reply = await controller.requests.send(run, member, "output", rank, offset)
            tail.write_at(reply.get_int("offset"), decode_base64(reply.get_str("data")))
        except REPLY_ERRORS as error:
            problem = str(error)
    elif member not in run.links:
        problem = "the host has uploaded no output for this rank"
    if not tail.end and rank in output.tails:
        tail = output.tails[rank]
        problem = None
    start, data = tail.read_lines(offset)
    return {
        "key": key,
        "run_id": output.run_id,
        "round": output.number,
        "host": member.host,
        "failed": output.has_failed,
        "skipped_bytes": start - offset,
        "lines": format_lines(data, f"[{member.host}:r{rank}] "),
        "offset": start + len(data),
        "bar_offset": start + find_bar(data),
        "error": problem,
    }
