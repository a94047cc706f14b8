"""The steps of a simulated job whose outages a test chooses."""

from tests.simulation import faults
from tests.simulation.scenario import ScenarioTestCase

TIMEOUT = 40
FOREVER = 400


class OutageTestCase(ScenarioTestCase):
    def start(self, sizes=(1, 1), options=(), **fields):
        options = {"outage-timeout": TIMEOUT, "restart-backoff": 0, "rejoin-timeout": 1, **dict(options)}
        return super().start(sizes, options, **{"has_outages": True, "work_secs": 300, **fields})

    def cut(self, *nodes, secs, has_data=True):
        self.cut_at = self.now
        faults.cut_off(self, nodes, secs, has_data=has_data)

    def wait_for(self, condition):
        """Run until the condition holds, and return the seconds since the latest cut."""
        self.run_until(condition, FOREVER)
        self.assertTrue(condition(), self.describe())
        return self.now - self.cut_at

    def assert_time(self, condition, earliest, latest):
        self.assertTrue(earliest <= self.wait_for(condition) <= latest, self.describe())

    def assert_lost(self, earliest, latest):
        self.assert_time(lambda: self.count("host-lost"), earliest, latest)

    def assert_survived(self, *statuses):
        self.wait_for(lambda: all(self.is_in_contact(node) for node in self.hosts if node.is_present))
        self.assert_statuses(*statuses or [0] * len(self.hosts))
        self.assertEqual(len(self.worlds), 1, self.describe())

    def list_events(self, kind):
        return [event.payload for event in self.events if isinstance(event.payload, kind)]

    def has_paused(self):
        return any("pausing the ranks" in line for line in self.trace)

    @property
    def cause(self):
        state = self.current.state
        return state.ended_rounds[0].reason if state.ended_rounds else state.failure
