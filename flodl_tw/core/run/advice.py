"""Advice that depends on how the controller was started."""

from __future__ import annotations

from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.settings import OnLoss, RunSettings


def advise_late_host(settings: RunSettings, phase: Phase, *, has_nnodes: bool, rearms: bool) -> str:
    """Return the hint for a host that arrives after the join window has closed."""
    retry = "try again when the next run opens" + ("" if has_nnodes else ", as flodl-tw join --persist does")
    if phase not in (Phase.DONE, Phase.FAILED):
        hint = _advise_admission(settings, has_nnodes=has_nnodes)
        return f"{retry}; {hint}" if rearms else hint
    if rearms:
        return retry
    if settings.is_job:
        return "try again once this job has exited"
    return "restart the controller; with --after-run rearm, it serves one run after another"


def _advise_admission(settings: RunSettings, *, has_nnodes: bool) -> str:
    if settings.on_loss is OnLoss.CONTINUE:
        # Adding a host takes a restart, which this policy rules out.
        return "every host must join before training starts"
    if has_nnodes:
        return "to admit late hosts, start the job with --max-restarts, and a larger MAX in --nnodes MIN:MAX"
    if settings.is_job:
        return "this job does not admit late hosts"
    return "to admit late hosts, start the controller with --max-ranks"


def advise_operator_start(settings: RunSettings) -> str:
    """Return the hint for an operator who tries to start a run whose start mode is auto."""
    if settings.is_job:
        return "this job starts by itself once its hosts have joined"
    return "the run starts by itself; to start it yourself, give the controller --start manual or --start hybrid"


def advise_exact_size(settings: RunSettings, target: int) -> str:
    """Return how to keep a world from exceeding ``target``, or an empty string if no option does that."""
    if settings.is_job or settings.window.target_ranks is None or settings.rounds.max_ranks:
        return ""
    return f"for an exact size, start the controller with --min-rank-start {target} --target-ranks {target}"
