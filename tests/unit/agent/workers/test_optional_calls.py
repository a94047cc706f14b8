"""Fallbacks for system calls that a sandbox refuses."""

import os
from unittest import TestCase, mock

from flodl_tw.agent.gpu.numa import get_usable_cpus
from flodl_tw.agent.workers import exec_wrapper, guardian
from flodl_tw.agent.workers.rank_setup import RankSetup


def refuse(name):
    return mock.patch(name, side_effect=PermissionError)


class RefusedCallTests(TestCase):
    def test_all_cpus_are_usable_without_an_affinity(self):
        with refuse("os.sched_getaffinity"):
            self.assertEqual(len(get_usable_cpus()), os.cpu_count())

    def test_binding_is_optional(self):
        with refuse("os.sched_setaffinity") as bind:
            RankSetup(0, "", "", 0, 0, frozenset({1})).bind(7)
        bind.assert_called_once_with(7, {1})

    def test_boot_time_falls_back_to_monotonic_time(self):
        with refuse("time.clock_gettime"), mock.patch("time.monotonic", return_value=5.0):
            self.assertEqual(guardian.get_boot_time(), 5.0)

    def test_environment_is_read_without_proc(self):
        with refuse("builtins.open"):
            environ = exec_wrapper.read_environ()
        self.assertEqual(environ, dict(os.environb))
