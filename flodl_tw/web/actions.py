"""Operator actions over HTTP. Each gets an already authorized request, and raises HttpError if it cannot act."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from flodl_tw.core.diagnosis.failure import NO_REASON
from flodl_tw.core.formatting import format_fraction
from flodl_tw.core.json_fields import Fields, decode_object
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import check_version
from flodl_tw.core.membership.quarantine import MAX_QUARANTINED
from flodl_tw.core.membership.window_policy import Phase, StartMode
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.run.advice import advise_operator_start
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import MAX_TEXT_BYTES, format_value, is_too_long
from flodl_tw.core.wire.extensions import read_grace
from flodl_tw.core.wire.negotiation import OTHER_PROTOCOL
from flodl_tw.limits import MAX_REASON_BYTES
from flodl_tw.web.auth import HttpError
from flodl_tw.web.hello_json import has_other_protocol, hello_from_json

T = TypeVar("T")


def start_run(run: Run, address: str, body: bytes) -> dict[str, object]:
    """Close the join window with the ranks that have joined. The body is ignored."""
    window = run.window.settings
    if run.settings.window.start_mode is StartMode.AUTO:
        raise HttpError(409, f"the start mode is auto: {advise_operator_start(run.settings)}")
    if not run.is_open:
        raise HttpError(409, f"the join window is not open: the run is {run.phase.value}")
    joined = run.window.usable_ranks
    if joined < window.min_rank_start:
        raise HttpError(409, f"quorum not met: {format_fraction(joined, window.min_rank_start, 'rank')} joined")
    run.arm(address)
    return {"armed": True, "joined_ranks": joined, "min_rank_start": window.min_rank_start}


def abort_run(run: Run, address: str, body: bytes) -> dict[str, object]:
    reason, grace = _parse_body(_read_interruption, body)
    if run.phase in (Phase.DONE, Phase.FAILED):
        return _shorten_stop(run, grace, f"cannot abort: the run has already ended ({run.phase.value})")
    run.abort(reason, address, grace)
    response: dict[str, object] = {"aborted": True, "joined_hosts": run.ledger.joined_hosts}
    # With failover, a host that is away keeps its link.
    away = set(run.barrier.awaited)
    if disconnected := sum(member not in run.links or member.host in away for member, _ in run.ledger.roster()):
        response["disconnected_hosts"] = disconnected
    return response


def restart_run(run: Run, address: str, body: bytes) -> dict[str, object]:
    reason, grace = _parse_body(_read_interruption, body)
    blocker = run.restart_blocker()
    if blocker is not None and run.is_open:
        return _shorten_stop(run, grace, blocker)
    if blocker is not None:
        raise HttpError(409, blocker)
    run.restart(reason, address, grace)
    return {"restarted": True, "round": run.rounds.number, "joined_hosts": run.ledger.joined_hosts}


def _shorten_stop(run: Run, grace: float | None, refusal: str) -> dict[str, object]:
    """Apply ``grace`` to the stop that is under way. Without either, raise HttpError with ``refusal``."""
    hosts = run.grace.list_stopping_hosts()
    if not hosts:
        raise HttpError(409, refusal)
    if grace is None:
        delay = run.grace.describe_delay()
        waiting = "its ranks are still stopping; to end the wait, add --stop-grace 0" if delay is None else delay.text
        raise HttpError(409, f"{refusal}; {waiting}")
    run.grace.set_period(grace)
    return {"shortened": True, "stopping_hosts": len(hosts)}


def exclude_host(run: Run, address: str, body: bytes) -> dict[str, object]:
    host, reason = _parse_body(_read_host, body)
    if host not in run.window.quarantine and len(run.window.quarantine) >= MAX_QUARANTINED:
        raise HttpError(
            409, f"the limit of {MAX_QUARANTINED} quarantined hosts is reached: release some with flodl-tw include"
        )
    is_training = run.exclude(host, reason, address)
    blocker = run.restart_blocker() if is_training else None
    return {"host": host, "joined": run.ledger.member(host) is not None, "training": is_training, "blocker": blocker}


def include_host(run: Run, address: str, body: bytes) -> dict[str, object]:
    host, _ = _parse_body(_read_host, body)
    if host not in run.window.quarantine:
        raise HttpError(409, f"host {host!r} is not quarantined: flodl-tw status lists those that are")
    run.include(host, address)
    return {"host": host}


def _parse_body(parse: Callable[[bytes], T], body: bytes) -> T:
    try:
        return parse(body)
    except ValueError as error:
        raise HttpError(400, str(error)) from None


def _read_host(body: bytes) -> tuple[str, str]:
    """Return the host name and the reason in a request body."""
    fields = Fields(decode_object(body, "the body"))
    fields.check_keys(("host",), ("reason",))
    host = fields.get_str("host")
    if not host.strip() or not host.isprintable() or is_too_long(host):
        raise fields.make_error("host", f"a printable name of at most {MAX_TEXT_BYTES} bytes")
    return host, _validate_reason(fields.get_str("reason")) if "reason" in fields else NO_REASON


def _read_interruption(body: bytes) -> tuple[str, float | None]:
    """Return the reason and the grace period in a request body. Raise ValueError if it is invalid."""
    fields = Fields(decode_object(body, "the body") if body else {})
    fields.check_keys((), ("reason", "stop_grace"))
    reason = _validate_reason(fields.get_str("reason")) if "reason" in fields else NO_REASON
    return reason, read_grace(fields, "stop_grace") if "stop_grace" in fields else None


def _validate_reason(text: str) -> str:
    if not text.strip():
        raise ValueError(f"reason {format_value(text)}: it is blank; give a reason, or send an empty body")
    size = len(text.encode("utf-8"))
    if size > MAX_REASON_BYTES:
        raise ValueError(
            f"reason {format_value(text)}: it has {size} bytes, the limit is {MAX_REASON_BYTES}; shorten it"
        )
    if not text.isprintable():
        raise ValueError(f"reason {format_value(text)}: it has unprintable characters; remove them")
    return redact_secrets(text)


def check_hello(run: Run, address: str, body: bytes) -> dict[str, object]:
    """Report whether the hello in ``body`` would be admitted now, without changing the run."""
    hello, version = _parse_body(hello_from_json, body)
    offer = Offer(hello, version, address)
    refusal = (
        OTHER_PROTOCOL if has_other_protocol(body) else check_version(version) or run.update_limit_and_check(offer)
    )
    if refusal is None:
        return {"admitted": True, "ranks": list(run.ledger.next_ranks(offer))}
    return {"admitted": False, "word": refusal.code.value, "retry": refusal.code.retry, "reason": refusal.reason}
