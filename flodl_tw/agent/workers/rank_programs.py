"""Decides whether all of the distributed programs that a rank's wrapper script ran have crashed.

A wrapper such as ``python train.py | tee log`` exits with 0 after a crash. Each interpreter therefore sends its result
(``rank_site/flodl_result.py``). One that sends none, as after a signal or ``os._exit``, may have finished the training.
"""

from __future__ import annotations

from dataclasses import dataclass

from flodl_tw.agent.rank_site.flodl_result import CRASHED, MAY_HAVE_TRAINED, NOT_DISTRIBUTED
from flodl_tw.agent.workers.probe_link import ProbeLink


@dataclass(slots=True)
class _Program:
    probe: ProbeLink
    is_wrapped: bool
    is_concurrent: bool
    """Whether it has run at the same time as another interpreter of the rank."""

    @property
    def result(self) -> str:
        if not self.probe.result:
            # A wrapper kills its background helpers, such as TensorBoard, or leaves them running.
            is_helper = self.is_concurrent and not self.probe.counters
            return NOT_DISTRIBUTED if is_helper else MAY_HAVE_TRAINED
        if self.probe.result == CRASHED and not self.is_wrapped:
            # Nothing hides this program's status, so an exit with 0 is its own choice.
            return MAY_HAVE_TRAINED
        return self.probe.result


class RankPrograms:
    """The interpreters that one rank has run in a round. A wrapper can run any number, so memory is bounded."""

    def __init__(self) -> None:
        self._programs: list[_Program] = []
        self._earlier_results: set[str] = set()

    @property
    def have_all_crashed(self) -> bool:
        """Whether there were distributed programs, and each of them has died of an exception."""
        results = self._earlier_results | {program.result for program in self._programs}
        return results - {NOT_DISTRIBUTED} == {CRASHED}

    def add(self, probe: ProbeLink, *, is_wrapped: bool) -> None:
        self._earlier_results |= {program.result for program in self._programs if not program.probe.is_open}
        self._programs = [program for program in self._programs if program.probe.is_open]

        running = [program for program in self._programs if not program.probe.result]
        for program in running:
            program.is_concurrent = True
        self._programs.append(_Program(probe, is_wrapped, is_concurrent=bool(running)))
