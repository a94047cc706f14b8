"""The text form of steps. ``web/static/steps.js`` has the same wording."""

from __future__ import annotations

from flodl_tw.core.formatting import format_duration, pluralize
from flodl_tw.core.status.steps import RepeatedSteps, Steps


def _format_roughly(secs: float) -> str:
    whole = max(1, round(secs))
    return f"{(whole + 30) // 60} min" if 120 <= whole < 3600 else format_duration(whole)


def describe_position(
    steps: Steps, secs_left: float | None = None, now: float | None = None, *, has_ended: bool = False
) -> str:
    """Say how far a job is. The last save gets an age if ``now``, in seconds into the run, is given."""
    text = f"step {steps.step:,}"
    if steps.total_steps:
        text += f" of {steps.total_steps:,} ({100 * steps.step // steps.total_steps}%)"
    if secs_left is not None:
        text += f", about {_format_roughly(secs_left)} left"
    if steps.saved_step is not None:
        text += f"; {describe_save(steps, has_ended=has_ended)}"
        if now is not None and steps.saved_at is not None:
            text += f", {_format_roughly(now - steps.saved_at)} ago"
    return text


def describe_save(steps: Steps, *, has_ended: bool) -> str:
    """Name the last save. If the run has ended without the final steps, rank 0 may have saved again."""
    bound = " or later" if has_ended and not steps.is_final else ""
    return f"saved at step {steps.saved_step:,}{bound}"


def describe_repeated(repeated: RepeatedSteps | None) -> str:
    """Return a phrase such as ``13 steps (about 2 s)``, or an empty string if none are known."""
    if repeated is None or not repeated.count:
        return ""
    bound = "at least " if repeated.is_lower_bound else ""
    time = "" if repeated.secs is None else f" (about {_format_roughly(repeated.secs)})"
    return f"{bound}{repeated.count:,} {pluralize('step', repeated.count)}{time}"


def describe_round_steps(steps: Steps, repeated: RepeatedSteps | None, *, has_ended: bool) -> str:
    bound = "at least " if has_ended and not steps.is_final else ""
    text = f"from step {steps.first_step:,} to {bound}{steps.step:,}"
    if steps.is_later_training:
        text += " in its latest training"
    if phrase := describe_repeated(repeated):
        text += f"; the restart undid {phrase}"
    return text
