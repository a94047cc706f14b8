"""Checks that a stop which both sides know of is not treated as an outage.

Grace period
    A rank whose agent learned, while it was in contact, that the controller knows of its stop is neither paused nor
    killed before its grace period ends.
Next world
    The next world forms once those grace periods have ended, the controller may give up on the cut-off hosts, and the
    replacements have arrived. This does not apply if a cut-off host neither announced a departure nor was told to stop.

The checks read the ranks' records, the events and the ``Trace``. They import no limit from the code under test.
"""

import math
from collections import Counter
from itertools import pairwise

from tests.real.chaos.preemption import REMOVAL_EVENTS, find_event

GIVE_UP_SECS = 25
"""Before scaling, the time from the last contact until the controller gives up on a departing host."""
MARGIN_SECS = 5
"""The next world waits this much longer than a grace period."""
LOST_REPLY_MARGIN_SECS = 10
"""Likewise, but from the last contact, if the host's reply to RoundEnded was lost."""
WORLD_SLACK_SECS = 6
"""Allowance for the controller's polls, a replacement's next attempt, the join window and a loaded machine."""
MAX_GAP_SECS = 3
"""A rank that records nothing for longer than this was not running."""
EXIT_RECORDS = ("saved", "lost-peer", "finished")


def check_preemption(job, trace):
    """Return the violations, and counts of what could be checked."""
    violations = []
    outcomes = Counter()
    for node in trace.nodes:
        if node in trace.informed:
            violations += check_grace_period(job, trace, node)
            outcomes["preempted hosts whose grace period was checked"] += 1
        else:
            outcomes["preempted hosts that may not have known of the stop"] += 1
    deadline = find_world_deadline(job, trace)
    if deadline is not None:
        violations += check_next_world(job, trace, deadline)
        outcomes["preemptions whose next world was checked"] += 1
    return violations, outcomes


def check_grace_period(job, trace, node):
    for rank in trace.ranks:
        if rank.node == node.name and (problem := _find_interruption(job, trace, node, rank)):
            yield f"grace period: rank {rank.rank} on {node.name} {problem}"


def _find_interruption(job, trace, node, rank):
    def read_times(*kinds):
        return [float(each.time) for kind in kinds for each in job.read_records(kind, node) if each.pid == rank.pid]

    # A rank has no claim to the time after its own exit or a power failure.
    ends_at = min((*read_times(*EXIT_RECORDS), trace.powered_off_at.get(node, math.inf)))
    signaled_at = min(read_times("signaled"), default=None)
    if signaled_at is None:
        return "never received SIGTERM" if ends_at == math.inf else None
    ends_at = min(ends_at, signaled_at + job.options.stop_grace)
    times = [signaled_at, *(time for time in read_times("running") if time < ends_at), ends_at]
    for earlier, later in pairwise(times):
        if later - earlier > MAX_GAP_SECS:
            return f"did not run from {earlier - signaled_at:.1f} s to {later - signaled_at:.1f} s after SIGTERM"
    return None


def check_next_world(job, trace, deadline):
    events = job.read_events()
    formed_at = find_event(events, ["world-forms"], trace.noticed_at)
    # A job that fails instead is judged by rule 4.
    waited_until = formed_at or find_event(events, ["run-ended"], trace.noticed_at) or trace.ended_at
    waited_secs = waited_until - trace.noticed_at
    due_secs = deadline - trace.noticed_at
    job.log(f"next world: due after {due_secs:.1f} s, awaited for {waited_secs:.1f} s")
    if waited_secs > due_secs + WORLD_SLACK_SECS:
        state = "formed" if formed_at else "had not formed"
        yield f"next world: it was due {due_secs:.1f} s after the notice, but {state} after {waited_secs:.1f} s"


def find_world_deadline(job, trace):
    """Return the time by which the next world must form, or None if none follows or an ordinary outage delays it."""
    events = job.read_events()
    has_restarted = find_event(events, ["round-over"], trace.noticed_at) is not None
    if job.controller in trace.departing or not (has_restarted and trace.announced):
        return None
    deadlines = [_find_node_deadline(job, trace, node, events) for node in trace.nodes]
    if None in deadlines:
        return None
    for host, started_at in trace.replacements:
        # The first attempt counts, because the controller may be wrong to refuse it.
        deadlines.append(find_event(events, ["host-joined", "host-refused"], started_at, host) or started_at)
    return max(deadlines)


def _find_node_deadline(job, trace, node, events):
    """Return the time until which a node of the preempted world may delay the next one, or None if that is open."""
    options = job.options
    deadline = trace.noticed_at + options.stop_grace + MARGIN_SECS
    cut_at = trace.cut_at.get(node)
    if cut_at is None:
        return deadline
    if node in trace.announced:
        deadline = max(deadline, cut_at + GIVE_UP_SECS * options.timeout_scale)
    elif node in trace.informed:
        if cut_at < trace.noticed_at:
            deadline = cut_at + options.stop_grace + LOST_REPLY_MARGIN_SECS
            if all(each in trace.cut_at for each in trace.nodes):
                # RoundEnded may have been lost too, and then the ranks could train unseen until their peers are gone.
                deadline += GIVE_UP_SECS * options.timeout_scale + options.stop_grace
        # The rules for outages decide when the controller gives up on a host that has not said that it is leaving.
        deadline = max(deadline, find_event(events, REMOVAL_EVENTS, trace.noticed_at, node.host) or 0)
    else:
        return None
    if node not in trace.powered_off_at and trace.reconnected_at < trace.ended_at:
        # After an outage, TCP's back-off can keep a host quiet for as long again.
        deadline = max(deadline, trace.reconnected_at + (trace.reconnected_at - trace.noticed_at))
    return deadline
