"""What ``run.json`` and ``status`` say about the join window and about earlier runs."""

from dataclasses import replace

from flodl_tw.cli.run_text import format_run
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.membership.roster import ListedHost, RosterLayout
from flodl_tw.core.membership.world import LaunchSettings
from flodl_tw.core.run.settings import AfterRun, RoundSettings
from flodl_tw.core.wire.extensions import Ready
from flodl_tw.testing import ClockedController
from flodl_tw.web.run_json import RunJson
from tests.support.agent_dial import AgentDial
from tests.support.in_memory import join_hosts, window
from tests.support.web_views import RunJsonTestCase


class WindowTestCase(RunJsonTestCase):
    def start(self, *names, after_run=AfterRun.HOLD, **settings):
        """Start a controller for three hosts, and join some."""
        settings = replace(window(min_rank_start=3, target_ranks=3), rounds=RoundSettings(max_restarts=1), **settings)
        self.harness = ClockedController(settings, after_run=after_run)
        self.hosts = {}
        self.join(*names)

    def join(self, *names):
        for name in names:
            self.hosts[name] = AgentDial(self.harness, name)
        self.harness.turn()
        for host in self.hosts.values():
            host.messages()

    def lose(self, *names):
        """Disconnect some hosts, and let the others get ready for the next round."""
        for name in names:
            self.hosts.pop(name).hang_up()
        self.harness.clock.pump([0, 1, 1, 1])
        for host in self.hosts.values():
            host.messages()
            host.send(host.talk.encode_extension(Ready(0)))
        self.harness.clock.pump([0, 1, 1])

    def format_status(self):
        return "\n".join(format_run("head:1", Fields(self.fetch(self.harness))))


class MissingHostTests(WindowTestCase):
    def assert_missing(self, hosts, text):
        self.assertEqual(self.fetch(self.harness)["window"]["missing_hosts"], hosts)
        self.assertIn(text, self.format_status())

    def test_host_of_the_cluster_file_is_named(self):
        layout = RosterLayout(dict.fromkeys(("Gpu-A", "gpu-b", "gpu-c"), ListedHost()))
        self.start("gpu-a", "gpu-b", launch=LaunchSettings(layout=layout))
        self.assert_missing(["gpu-c"], "1 rank short of quorum 3 (host 'gpu-c' is missing)")
        self.join("gpu-c")
        self.assert_missing([], "is training")

    def test_hosts_of_the_hostfile_are_named(self):
        self.start(listed_hosts=("a", "b", "c"))
        self.assert_missing(["a", "b", "c"], "no host has joined (hosts 'a', 'b' and 'c' are missing)")
        self.join("b")
        self.assert_missing(["a", "c"], "(hosts 'a' and 'c' are missing)")

    def test_node_list_of_slurm_is_shown_as_it_is(self):
        self.start("gpu03", node_list="gpu[03-04,9]", expected_hosts=3)
        self.assert_missing([], "(Slurm's node list is gpu[03-04,9])")

    def test_lost_host_is_named_until_its_place_is_filled(self):
        self.start("a", "b", "c")
        self.lose("b", "c")
        self.assert_missing(["b", "c"], "(hosts 'b' and 'c' are missing)")
        self.join("d")
        self.assert_missing(["c"], "(host 'c' is missing)")
        self.join("b")
        self.assertEqual(self.fetch(self.harness)["window"]["missing_hosts"], [])


class OldRefusalTests(WindowTestCase):
    def assert_shown(self, text, is_shown):
        run = self.fetch(self.harness)
        self.assertEqual(text in run["headline"], is_shown, run["headline"])
        self.assertEqual(any(text in item["what"] for item in run["troubles"]), is_shown, run["troubles"])

    def test_refusal_ends_when_its_host_joins(self):
        self.start("a")
        self.harness.dial().join(host="b", devices=0)
        self.assert_shown("refused", True)
        self.join("b")
        self.hosts.pop("b").hang_up()
        self.harness.turn()
        self.assert_shown("refused", False)

    def test_duplicate_is_shown_until_it_has_replaced_the_member(self):
        self.start("a")
        self.harness.dial().join(host="a")
        self.assert_shown("duplicate-host", True)
        self.hosts.pop("a").hang_up()
        self.harness.turn()
        self.join("a")
        self.assert_shown("duplicate-host", False)

    def test_late_host_is_no_problem(self):
        self.start("a", "b", "c")
        self.harness.dial().join(host="late")
        self.assertIn("window-closed", self.format_status())
        self.assert_shown("refused", False)

    def test_reopened_window_has_only_its_own_refusals(self):
        self.start("a", "b")
        self.harness.dial().join(host="other", devices=0)
        self.harness.controller.run.record_auth_failure("no token")
        self.assert_shown("no token", True)
        self.join("c")
        self.lose("c")
        self.assert_shown("refused", False)
        self.assert_shown("no token", False)
        self.assertRegex(self.format_status(), "refused .* ago: other")
        self.harness.dial().join(host="other", devices=0)
        self.assert_shown("refused", True)

    def test_reopened_window_has_the_join_command(self):
        self.start("a", "b", "c")
        self.assertEqual(self.fetch(self.harness)["join_commands"], [])
        self.lose("c")
        self.assertIn("flodl-tw join", self.fetch(self.harness)["join_commands"][0])


class ClosingTests(RunJsonTestCase):
    def test_overdue_window_changes_the_etag(self):
        harness = ClockedController(window(min_rank_start=3, window_secs=10))
        join_hosts(harness, 1)
        tag = RunJson(harness.controller, harness.front).etag
        self.assertEqual(self.fetch(harness)["window"]["closing"]["secs"], 10)
        harness.clock.advance(11)
        self.assertNotEqual(RunJson(harness.controller, harness.front).etag, tag)
        self.assertRegex(self.fetch(harness)["window"]["closing"]["before"], "^overdue")


class LastRunTests(WindowTestCase):
    def test_result_outlasts_the_empty_runs_of_an_idle_controller(self):
        self.harness = ClockedController(window(target_ranks=1), after_run=AfterRun.REARM)
        run_id = self.harness.controller.run.run_id
        (host,) = join_hosts(self.harness, 1)
        self.harness.turn()
        host.messages()
        host.send(host.talk.encode_exit(0))
        host.hang_up()
        self.harness.clock.pump([0, *[700] * 20])
        run = self.fetch(self.harness)
        self.assertNotIn(run_id, [each["run_id"] for each in run["previous"]])
        self.assertEqual(run["last_run"], {"run_id": run_id, "result": "done", "lines": []})
        self.assertIn(f"previous  run {run_id} succeeded", self.format_status())

    def test_abort_is_not_called_a_failure(self):
        self.start("a", after_run=AfterRun.REARM)
        self.harness.controller.run.abort("enough", "here")
        self.hosts["a"].hang_up()
        self.harness.clock.pump([0, 1])
        self.assertRegex(self.format_status(), r"previous  run \w+ aborted by the operator: enough")
