"""Checks the exit statuses of a job against what its ranks recorded.

1. Exit status 0 means that the work was finished.
2. Each node's exit status agrees with the job's result, and the node exits promptly.
3. Two worlds of one job never train at once. Ranks that an outage has paused never run beside a later world.
4. If healthy hosts can form a world and budget remains, a world forms.

An outage must also cost no restart, except where ``can_give_up`` allows it. ``preemption_oracle`` has the
additional checks for a preemption, and ``long_stop_oracle`` those for a job without ``--stop-grace``.
"""

from tests.real.chaos.job import wait_for

EXIT_SECS = 30
"""The limit for a prompt exit: ample for a loaded machine, and far below the join timeout."""
BRIEF_OUTAGE_SECS = 17
"""Before scaling, the length of an outage that never costs a restart."""


def is_brief(options, secs):
    return secs <= BRIEF_OUTAGE_SECS * options.timeout_scale


def can_give_up(job, outage, secs, world, cut_off, reconnected_at):
    """Return whether an outage of ``secs`` may end a healthy first round, in which the nodes ``world`` have ranks."""
    options = job.options
    reached = [node for node in world if node not in cut_off]
    if reached == world or is_brief(options, secs):
        return False
    if secs > options.scaled_outage_timeout:
        return True
    if reached and (options.has_collectives or options.is_warm) and not outage.blocks_ranks:
        return False
    is_controller_isolated = (not reached and len(world) > 1) or (reached == [job.controller] and len(world) > 2)
    if is_controller_isolated:
        return False
    available = [node for node in job.nodes if node not in cut_off]
    if _has_ended_round_after(job, world, reconnected_at):
        # A waiting host may have reached the controller before a member's next retransmission did.
        available += [node for node in cut_off if node not in world]
    sizes = [node.size for node in available if not node.was_refused]
    return options.max_restarts > 0 and options.measure(sizes) >= options.min_size


def _has_ended_round_after(job, world, moment):
    """Return whether the controller has ended the first round, or given up on a member, only after ``moment``."""
    hosts = {node.host for node in world}
    times = [
        event["time"]
        for event in job.read_events()
        if event["event"] in ("round-over", "run-ended") or (event["event"] == "host-lost" and event["host"] in hosts)
    ]
    return bool(times) and min(times) >= moment


def find_violations(job, can_fail=False):
    """Return the violations of a job that has had time to end. ``can_fail`` is whether its faults justify a failure."""
    violations = list(_check_result(job, can_fail))
    if job.has_ended:
        # A node that was never admitted cannot know the result. Under `launch`, it goes on to start another job.
        members = [node for node in job.nodes if node.has_joined and not _is_in_other_job(job, node)]
        for node in job.nodes:
            if node not in members:
                node.process.kill()
        wait_for(lambda: all(node.has_exited for node in members) and not job.find_ranks(), EXIT_SECS)
        for node in job.nodes:
            if node in members or node.status == 0:
                violations += _check_node(job, node)
        violations += [f"rule 2: rank {each.rank} on {each.node} outlived the job" for each in job.find_ranks()]
        for node in members:
            violations += [f"rule 3: world {each.world} started twice" for each in job.read_records("duplicate", node)]
    return list(dict.fromkeys([*violations, *find_violations_so_far(job)]))


def find_violations_so_far(job):
    """Return the violations that show before a job has ended."""
    violations = []
    for each in job.read_records("overlap"):
        violations.append(f"rule 3: world {each.world} started while another world was running")
    for each in job.read_records("late-step"):
        violations.append(f"rule 3: rank {each.rank} of world {each.world} ran after a later world had started")
    for process in (*job.controllers, *job.nodes):
        if "Traceback" in process.log:
            violations.append(f"internal error: {process.name} logged a traceback")
    return violations


def _is_in_other_job(job, node):
    if job.has_new_run and node not in job.earlier_members:
        return True
    is_replacement = job.nodes.index(node) >= len(job.options.hosts)
    return is_replacement and "started the controller" in node.log.partition("joined ")[0]


def _describe(process):
    state = f"exited with {process.status}" if process.has_exited else "is still running"
    lines = (line for line in reversed(process.log.splitlines()) if "[twisted." not in line and "[-]" not in line)
    last_line = next(lines, "").rpartition("journal#")[2]
    return f"{process.name} {state} [{last_line[-300:]}]"


def _infer_success(job):
    """Return whether the job succeeded, or None if the work was done and a signal hid the controller's result."""
    if job.has_new_run or (job.controller.stop_signal and job.controller.status != 0):
        return None if job.is_work_done else False
    return job.controller.status == 0


def _check_result(job, can_fail):
    controller = _describe(job.controller)
    if not job.has_ended:
        yield f"rule 2: the work is done, but {controller}" if job.is_work_done else f"rule 4: stalled; {controller}"
    elif _infer_success(job) and not job.is_work_done:
        yield f"rule 1: work is left, but {controller}"
    elif _infer_success(job) is False and not can_fail:
        yield f"rule 4: hosts and budget remain, but {controller}"


def _check_node(job, node):
    has_succeeded = _infer_success(job)
    if not node.has_exited:
        yield f"rule 2: the job has ended, but {_describe(node)}"
    elif node.status == 0:
        if has_succeeded is False or not job.is_work_done:
            if not job.has_finished(node):
                rule = 1 if job.read_records("started", node) else 2
                yield f"rule {rule}: neither the job nor the node finished, but {_describe(node)}"
            elif job.options.command == "launch":
                yield f"rule 2: the job failed, but {_describe(node)}"
    elif node.stop_signal:
        # A node of a failed job may already have been exiting when the signal arrived.
        is_expected = node.status in (128 + node.stop_signal, *node.failed_codes_when_stopped)
        if not is_expected and (has_succeeded or node.had_ranks_when_stopped):
            yield f"rule 2: after {node.stop_signal.name}, {_describe(node)}"
    elif has_succeeded and not node.is_lost_in_outage:
        yield f"rule 2: the job succeeded, but {_describe(node)}"
