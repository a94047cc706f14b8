"""``decide``, for every combination of what a batch job can know at its end."""

import unittest
from itertools import product

from flodl_tw.batch.result import Training
from flodl_tw.batch.slurm_job import JobState
from flodl_tw.batch.verdict import Action, Ending, decide

NODES = 4
BEFORE, AGE, AFTER = 3, 2, 1
"""The ages of a signal before the result, of the result, and of a signal after it."""
HOSTS = (None, "node2")
FLAGS = (False, True)
RESULTS = ("done", "failed", "aborted", "interrupted", "stopping", "running")
TRAININGS = (
    None,
    *(
        Training(result, AGE, has_lost_host=has_lost_host, oom_host=oom_host, unsettled_host=unsettled_host)
        for result, has_lost_host, oom_host, unsettled_host in product(RESULTS, FLAGS, HOSTS, HOSTS)
    ),
)
STATES = (None, *(JobState(*values) for values in product(FLAGS, (NODES - 1, NODES), FLAGS)))
ENDINGS = [Ending(*values) for values in product(TRAININGS, (None, 0, 1, 42), (None, BEFORE, AFTER), FLAGS, FLAGS)]


def get_result(ending):
    return ending.training and ending.training.result


def is_stopped(ending, state):
    is_preempted = bool(state and state.is_preempted)
    if get_result(ending) in ("done", "aborted"):
        return ending.signal_age == BEFORE or (is_preempted and not ending.precedes_preemption)
    return is_preempted or ending.signal_age is not None


def has_lost_save(ending):
    return get_result(ending) == "done" and ending.training.unsettled_host and not ending.training.oom_host


def is_unexplained(ending, state):
    """Return whether the run has failed by itself, in a job that could be requeued."""
    is_silent = ending.training is None and ending.srun_status == 0
    is_final = get_result(ending) in ("done", "aborted", "interrupted")
    return bool(state and state.is_running) and not (is_silent or is_final or is_stopped(ending, state))


class VerdictTests(unittest.TestCase):
    def assert_exactly_when(self, action, condition):
        cases = list(product(ENDINGS, STATES))
        for ending, state in cases:
            is_chosen = decide(ending, state, NODES).action is action
            self.assertEqual(is_chosen, bool(condition(ending, state)), (ending, state))
        self.assertTrue(any(condition(*case) for case in cases))

    def test_completed(self):
        def condition(ending, state):
            if get_result(ending) != "done" or is_stopped(ending, state):
                return False
            if ending.srun_status == 0:
                return not ending.training.unsettled_host or (state and state.nodes == NODES and not ending.is_wrapped)
            return state and not (ending.training.oom_host or ending.training.unsettled_host)

        self.assert_exactly_when(Action.COMPLETE, condition)

    def test_requeued(self):
        def condition(ending, state):
            has_lost_node = state and state.is_running and state.nodes < NODES
            is_unfinished = is_unexplained(ending, state) or has_lost_save(ending)
            return is_stopped(ending, state) or (has_lost_node and is_unfinished)

        self.assert_exactly_when(Action.REQUEUE, condition)

    def test_waits_for_the_removal_of_a_node(self):
        def condition(ending, state):
            has_lost_host = ending.training and ending.training.has_lost_host
            return has_lost_host and is_unexplained(ending, state) and state.nodes == NODES

        self.assert_exactly_when(Action.AWAIT_REMOVAL, condition)

    def test_reason_is_given_unless_the_launchers_have_one(self):
        for ending, state in product(ENDINGS, STATES):
            verdict = decide(ending, state, NODES)
            looks_successful = get_result(ending) == "done" or (ending.training is None and ending.srun_status == 0)
            needs_reason = verdict.action is Action.REQUEUE or (verdict.action is Action.FAIL and looks_successful)
            self.assertEqual(bool(verdict.reason), needs_reason, (ending, state))
