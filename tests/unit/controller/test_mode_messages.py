"""Messages describe only the countdowns, spares, later runs and options that a run has."""

import json
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from twisted.internet.defer import CancelledError, Deferred

from flodl_tw.agent.control.join_status import read_state
from flodl_tw.cli.client import ControllerClient
from flodl_tw.cli.run_text import identify_run
from flodl_tw.cli.runs import show_runs
from flodl_tw.cli.status import show_status, watch
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.membership.window_policy import StartMode
from flodl_tw.core.run.settings import AfterRun, OnLoss, RoundSettings
from flodl_tw.core.status.stack_groups import StackGroups
from flodl_tw.core.wire.extensions import Departing
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS, NO_OPTIONS
from flodl_tw.launch.job import build_run_settings
from flodl_tw.testing import ClockedController
from flodl_tw.web.run_json import RunJson
from tests.support.agent_dial import AgentDial
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import HYBRID, MANUAL, join_hosts, window
from tests.support.operator_commands import LOOPBACK, OperatorTestCase


class ModeTests(OperatorTestCase):
    def read_status(self, server):
        self.output.clear()
        self.assertEqual(self.command(self.client(self.http(server)), partial(show_status, as_json=False)), 0)
        return "\n".join(self.output)

    def start(self, server, address="127.0.0.1"):
        response = HttpResponse(server.http(b"POST /start HTTP/1.0\r\n\r\n", address))
        return json.loads(response.body).get("error")

    def test_agent_counts_down_the_timeout_that_applies(self):
        table = (
            ({}, "1 rank joined, 5 min 0 s left for more hosts"),
            ({"target_ranks": 2}, "1 of 2 ranks joined, 1 missing, 5 min 0 s left"),
            ({"min_rank_start": 2}, "1 of 2 ranks joined, 1 missing, 10 min 0 s left"),
            ({"min_rank_start": 2, "target_ranks": 3}, "1 of 3 ranks joined, 2 missing, 10 min 0 s left"),
            ({"start_mode": MANUAL}, "1 rank joined; needs flodl-tw start within 10 min 0 s"),
            ({"start_mode": MANUAL, "min_rank_start": 2}, "1 of 2 ranks joined, 1 missing, 10 min 0 s left"),
            ({"start_mode": HYBRID}, "1 rank joined, 5 min 0 s left for more hosts, or until flodl-tw start"),
        )
        for fields, expected in table:
            server = ClockedController(window(**fields))
            join_hosts(server, 1)
            self.assertEqual(read_state(server.http(build_request("GET", "/state.json"))).text, expected)

    def test_displays_count_down_only_a_timeout_that_applies(self):
        goals = [{"start_mode": mode} for mode in StartMode] + [{"min_rank_start": 2, "target_ranks": 2}]
        for goal, after_run, hosts in product(goals, AfterRun, (0, 1)):
            server = ClockedController(window(**goal), after_run=after_run)
            join_hosts(server, hosts)
            is_idle = after_run is AfterRun.REARM and not hosts
            has_window = goal.get("start_mode") in (StartMode.AUTO, HYBRID) and not is_idle
            text = self.read_status(server)
            self.assertEqual("5 min 0 s" in text, has_window, text)
            self.assertEqual("maximum join timeout" in text, not is_idle, text)
            if is_idle:
                self.assertNotIn("s left", text)
            closing = json.loads(RunJson(server.controller, server.front).body())["window"]["closing"]
            self.assertEqual(closing["secs"], 300 if has_window else None)
            self.assertIn(f"window    {closing['before']}", text)

    def test_ranks_that_no_world_can_use_do_not_meet_the_quorum(self):
        server = ClockedController(replace(window(), rounds=RoundSettings(rank_multiple=2)))
        join_hosts(server, 1)
        self.assertRegex(self.read_status(server), r"quorum 1 \(not met\)\n.*if quorum is met by then")

    def test_whole_run_in_each_mode(self):
        for mode, after_run in product(StartMode, AfterRun):
            server = ClockedController(window(start_mode=mode), after_run=after_run)
            early = server.dial()
            early.join(host="early")
            early.send(early.talk.encode_extension(Departing("SIGTERM")))
            server.turn()
            (host,) = join_hosts(server, 1)
            early.hang_up()
            if mode is StartMode.AUTO:
                self.assertIn("give the controller --start manual", self.start(server))
                server.clock.advance(300)
            else:
                self.assertIsNone(self.start(server))
            server.turn()
            late = server.dial().join(host="late").reason
            host.messages()
            host.send(host.talk.encode_exit(host.talk.ranks[0], 1))
            after = server.dial().join(host="after").reason
            rearms = after_run is AfterRun.REARM
            self.assertIn("start the controller with --max-ranks", late)
            self.assertEqual(["next run" in late, "next run" in after], [rearms, rearms])
            self.assertEqual("restart the controller" in after, not rearms)
            self.assertNotRegex("\n".join(self.lines()), "spare|separate")

    def test_job_gets_no_advice_about_a_controllers_options(self):
        settings = build_run_settings(OptionReader({}, {}), 1).run
        server = ClockedController(replace(settings, window=replace(settings.window, can_exceed_target=True)))
        texts = [self.read_status(server), self.start(server)]
        join_hosts(server, 1, devices=2)
        server.turn()
        texts.append(self.line("over its target"))
        texts.append(server.dial().join(host="late").reason)
        server.controller.run.abort("enough", "127.0.0.1")
        texts.append(server.dial().join(host="after").reason)
        self.assertNotRegex("\n".join(texts), "--|next run|flodl-tw")

    def test_run_that_cannot_restart_gets_no_advice_to_grow(self):
        server = ClockedController(window(target_ranks=1, on_loss=OnLoss.CONTINUE))
        join_hosts(server, 1)
        server.turn()
        self.assertIn("must join before training starts", server.dial().join(host="late").reason)

    def test_remote_start_without_a_token_suggests_localhost(self):
        self.assertIn("localhost", self.start(self.create_server(), "10.0.0.7"))

    def test_signal_is_named_if_the_agent_reports_signals(self):
        for options, name in ((DEFAULT_OPTIONS, "SIGHUP"), (NO_OPTIONS, "a signal")):
            self.clear_log()
            server = ClockedController(window(target_ranks=1))
            host = AgentDial(server, "gpu-a", options=options)
            server.turn()
            host.messages()
            host.send(host.talk.encode_exit(0, -1))
            server.turn()
            for text in (self.read_status(server), self.line("': rank 0"), self.line("the run has failed")):
                self.assertIn(name, text)
                self.assertNotIn("code -1", text)
                self.assertNotRegex(text, f"killed by (?!{name})")

    def test_watch_prints_each_problem_once(self):
        server = self.create_server(settings=replace(window(), dataset_sig=b"x" * 32))
        client = ControllerClient(self.http(server), server.clock, *LOOPBACK)
        watching = Deferred.fromCoroutine(watch(client, self.output.append, as_json=False))
        run = server.controller.run
        table = (
            (lambda: server.dial().join(host="odd"), "'odd' has dataset signature"),
            (lambda: server.dial().join(host="other"), "'other' has dataset signature"),
            (lambda: run.record_auth_failure("no token"), "had no token"),
            (lambda: run.exclude("bad", "broken", "127.0.0.1"), "quarantined: bad"),
        )
        for (cause, expected), is_new in product(table, (True, False)):
            self.output.clear()
            cause()
            server.clock.advance(2)
            self.assertEqual(expected in "\n".join(self.output), is_new, expected)
        watching.cancel()
        self.failureResultOf(watching, CancelledError)

    def test_watch_prints_any_new_diagnostic_but_not_its_changing_figures(self):
        server = self.create_server()
        run = json.loads(HttpResponse(server.http(build_request("GET", "/run.json"))).body)

        def identify(text):
            troubles = [{"who": [], "what": text, "todo": ""}] if text else []
            return identify_run(Fields({**run, "troubles": troubles}))

        slow = identify("rank 1 is slow for 59 s: its peers wait 45% of the time")
        self.assertEqual(slow, identify("rank 1 is slow for 1 min 2 s: its peers wait 9% of the time"))
        self.assertNotEqual(slow, identify("rank 2 is slow for 59 s: its peers wait 45% of the time"))
        self.assertNotEqual(slow, identify(""))

    def test_runs_shows_an_interruption(self):
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        server = ClockedController(window(target_ranks=1), history=Path(directory.name))
        self.addCleanup(server.server.past_runs.stopService)
        (host,) = join_hosts(server, 1)
        server.turn()
        host.messages()
        host.send(host.talk.encode_extension(Departing("SIGINT")))
        host.hang_up()
        server.turn()
        body = HttpResponse(server.http(build_request("GET", "/runs"))).body
        self.assertEqual(json.loads(body)["runs"][0]["phase"], "failed")
        self.command(self.client(self.canned(200, body)), partial(show_runs, as_json=False))
        self.assertRegex(self.output[1], "  interrupted: host 'h0' received SIGINT$")

    def test_stacks_lists_hosts_in_rank_order(self):
        groups = StackGroups()
        groups.add_error("gpu2", [2], "no reply")
        groups.add_error("head", [0], "no reply")
        self.assertEqual(groups.to_json()[0]["hosts"], ["head", "gpu2"])
