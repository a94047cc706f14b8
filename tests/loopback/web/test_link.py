"""A separate controller's dashboard link, and commands that its socket does not make the owner."""

from __future__ import annotations

from tests.loopback.agents import SH, TOKEN, AgentTestCase
from tests.loopback.process import LOOPBACK, until
from tests.support.ports import free_port

ENVIRON = {"FLODL_JOIN_TOKEN": TOKEN}
SUMMARY = "public summary"


class LinkTests(AgentTestCase):
    def read_key_once(self, port, **options):
        controller = self.start(port=port, **options)
        key = controller.read_view_key()
        controller.process.kill()
        controller.wait()
        return key

    def test_key_survives_a_restart_only_with_a_token_and_on_the_same_port(self):
        port = free_port()
        key = self.read_key_once(port, environ=ENVIRON)
        self.assertEqual(self.read_key_once(port, environ=ENVIRON), key)
        others = [self.read_key_once(free_port(), environ=ENVIRON), self.read_key_once(port), self.read_key_once(port)]
        self.assertEqual(len({key, *others}), 4)

    def test_commands_take_the_link_or_the_token_and_manage_without(self):
        controller = self.start("--loopback-needs-token", "--target-ranks=1", environ=ENVIRON)
        address = f"{LOOPBACK}:{controller.port}"
        link = f"http://{address}/?view={controller.read_view_key()}"
        for argv, environ, status, is_summary in (
            (("status", address), {}, 0, True),
            (("status", link), {}, 0, False),
            (("status", address), ENVIRON, 0, False),
            (("events", address), {}, 2, False),
            (("events", link), {}, 0, False),
            (("events", address), ENVIRON, 0, False),
            (("abort", link), {}, 1, False),
        ):
            command = self.command(*argv, environ=environ)
            self.assertEqual((command.wait(), SUMMARY in str(command.out)), (status, is_summary), (argv, command.err))

        # The controller exits with its run, so only a held request can learn the result.
        flag = self.create_temp_dir() / "end"
        self.join(controller.port, "a", program=(*SH, f"until [ -e {flag} ]; do sleep 0.1; done"), environ=ENVIRON)
        controller.wait_for_state(phase="training")
        watcher = self.command("status", address, "--watch")
        until(lambda: SUMMARY in str(watcher.out), "the first status")
        flag.touch()
        self.assertEqual((watcher.wait(), controller.wait()), (0, 0), watcher.err)
