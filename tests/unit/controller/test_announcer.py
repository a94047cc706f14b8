"""The notices that the controller sends to its hosts."""

from dataclasses import replace

from flodl_tw.controller.announcer import EVIDENCE_SECS
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.run.events import RestartDelayed, RoundOver
from flodl_tw.core.wire.extensions import Departing, decode_extension
from flodl_tw.core.wire.messages import Abort
from flodl_tw.core.wire.notices import DRAFT, MAX_LINE_CHARS, MAX_LINES, SUMMARY, SUMMARY_REQUEST, Notice
from tests.support.agent_dial import AgentDial
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import BUG, Cluster


class CurrentCluster(Cluster):
    """Hosts that accept notices."""

    def join(self, host):
        self.peers[host] = AgentDial(self.harness, host)
        self.peers[host].messages()

    def request(self, host):
        self.peers[host].send(self.peers[host].talk.encode_extension(SUMMARY_REQUEST))
        self.harness.turn()

    def read_summaries(self):
        found = [
            [each for each in peer.messages() if getattr(each, "topic", "") == SUMMARY] for peer in self.peers.values()
        ]
        return [notices[-1].lines[1] if notices else None for notices in found]


class AnnouncerTests(InMemoryTestCase):
    def fail_run(self):
        cluster = CurrentCluster("abs", restarts=0).play("throw:a")
        cluster.crash("a")
        cluster.harness.turn()
        for peer in cluster.peers.values():
            *_, draft, abort = peer.messages()
            self.assertEqual((draft.topic, type(abort)), (DRAFT, Abort))
        return cluster

    def test_summary_says_once_that_a_host_left_and_that_none_replaced_it(self):
        for name, result in (("SIGINT", "interrupted"), ("SIGTERM", "failed")):
            cluster = CurrentCluster("ab", quorum=2)
            announcer = cluster.harness.controller.announcer
            reporter = cluster.harness.controller.reporter
            peer = cluster.peers["b"]
            peer.send(peer.talk.encode_extension(Departing(name)))
            cluster.play("drop:b")
            while not cluster.run.state.has_ended:
                cluster.play("wait:30")
            headline, *lines = announcer.finish().lines
            left, cause = lines if result == "failed" else reversed(lines)
            self.assertIn(result, headline)
            self.assertIn(name, left)
            self.assertRegex(cause, r"^no replacement for host 'b' came in time \(quorum not met")
            self.assertRegex(reporter.report.reason, "no replacement.* came in time")

    def test_summary_says_why_the_launcher_gave_up(self):
        controller = CurrentCluster("ab").harness.controller
        controller.record_launcher_failure("processes survived SIGKILL")
        controller.stop()
        self.assertRegex(controller.announcer.finish().lines[-1], "gave up: processes survived SIGKILL$")

    def test_stop_is_not_attributed_to_the_restart_limit(self):
        cluster = Cluster("ab", restarts=1).play("crash:a")
        cluster.harness.controller.stop()
        self.assertIn("stopped; 1 restart used", cluster.run.failure)

    def test_hosts_learn_whether_a_failure_ends_the_round(self):
        for restarts in (0, 3):
            for ending in ("crash", "abort", "departure"):
                cluster, notices = CurrentCluster("ab", restarts=restarts), []
                cluster.harness.controller.announcer.on_notice = notices.append
                peer = cluster.peers["a"]
                if ending == "departure":
                    peer.send(peer.talk.encode_extension(Departing("SIGTERM")))
                if ending == "abort":
                    cluster.harness.controller.run.abort("enough", "here")
                else:
                    cluster.crash("a")
                cluster.wait(1)
                self.assertEqual(notices[0].is_unplanned, ending == "crash", (restarts, ending))

    def test_error_that_follows_the_abort_is_in_every_summary(self):
        cluster = self.fail_run()
        cluster.request("a")
        self.assertEqual(cluster.read_summaries(), [None] * 3)
        cluster.throw("b")
        cluster.request("b")
        self.assertEqual(cluster.read_summaries(), ["all 2 ranks failed with the same error:"] * 3)

    def test_silent_host_delays_the_summary_only_briefly(self):
        cluster = self.fail_run()
        cluster.request("a")
        cluster.wait(EVIDENCE_SECS)
        cluster.harness.turn()
        self.assertEqual(cluster.read_summaries(), ["rank 0 on a raised an exception (exit code 1):"] * 3)

    def test_late_root_cause_of_a_restart_is_announced(self):
        cluster, notices = Cluster("ab"), []
        cluster.harness.controller.announcer.on_notice = notices.append
        cluster.play("timeout:b+throw:a")
        self.assertEqual(notices[-1].lines[0], "the root cause in round 0: rank 0 on a raised an exception:")

    def test_other_side_of_a_mismatch_is_announced_once_after_the_restart(self):
        mismatch = replace(BUG, type="C++ exception", message="gloo: op.preamble.length <= op.nbytes. 8 vs 4")
        closed = replace(BUG, message="Connection closed by peer", frame=StackFrame.parse("train.py:9 in log"))
        added = ("more about the mismatch in round 0:", "  rank 1 was at train.py:9 in log")
        for cause, expected in ((mismatch, [added]), (BUG, [])):
            cluster, notices = Cluster("abc", target=3), []
            cluster.throw("a", cause)
            cluster.crash("a")
            cluster.harness.turn()
            cluster.harness.controller.announcer.on_notice = notices.append
            for host in "bc":
                cluster.throw(host, closed)
            self.assertEqual([notice.lines for notice in notices], expected)

    def test_restart_without_a_reason_is_announced_without_repetition(self):
        cluster, notices = Cluster("ab"), []
        cluster.harness.controller.announcer.on_notice = notices.append
        cluster.run.restart("no reason given", "127.0.0.1")
        cluster.harness.turn()
        self.assertEqual(list(notices[-1].lines), ["round 0 ended: restarted by the operator"])

    def test_interrupted_launcher_announces_no_restart(self):
        cluster, notices = Cluster("ab"), []
        announcer = cluster.harness.controller.announcer
        announcer.on_notice, announcer.interruption = notices.append, "the launcher on a received SIGINT"
        cluster.play("crash:a")
        self.assertEqual((len(cluster.run.state.ended_rounds), notices), (1, []))

    def test_events_promise_no_restart_once_the_launcher_is_stopping(self):
        cluster = Cluster("ab", max_backoff_secs=8).play("crash:a")
        controller = cluster.harness.controller
        events = []
        controller.journal.listen(lambda event: events.append(event.payload))
        controller.record_signal("SIGTERM", "a", is_stop=True)
        cluster.play("crash:a")
        self.assertEqual([each.restarts_left for each in events if isinstance(each, RoundOver)], [0])
        self.assertNotIn(RestartDelayed, map(type, events))

    def test_abort_keeps_a_crash_that_has_yet_to_end_its_round(self):
        cluster = CurrentCluster("ab").play("throw:a")
        cluster.crash("a")
        cluster.run.abort("enough", "127.0.0.1")
        _, reason, crash, *details = cluster.harness.controller.announcer.finish().lines
        self.assertEqual(reason, "aborted by the operator: enough")
        self.assertRegex(crash, "^earlier, in round 0: rank 0 on a ")
        self.assertEqual(details, ["  train.py:7 in main", "  ValueError: bad batch"])

    def test_received_notice_is_bounded_and_printable(self):
        payload = encode_json({"topic": "new", "level": "new", "lines": ["\x1b" + "x" * 2000] * 99}).encode()
        notice = decode_extension(Notice.KIND, payload)
        self.assertEqual((notice.level, len(notice.lines), len(notice.lines[0])), ("info", MAX_LINES, MAX_LINE_CHARS))
        self.assertTrue(notice.lines[0].isprintable())
