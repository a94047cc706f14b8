"""The text that ``status`` and the reports show for an in-memory world."""

import html
import re
from functools import partial

from flodl_tw.cli.report_html import format_html
from flodl_tw.cli.status import show_status
from flodl_tw.core.status.report_text import format_report
from flodl_tw.core.wire.extensions import Ready
from tests.support.operator_commands import OperatorTestCase
from tests.unit.core.run.reporting import ReportingWorld


def restart(world):
    """Start round 1 of a world whose first round has ended."""
    for host in world.hosts:
        host.send(host.talk.encode_extension(Ready(0)))
    world.harness.turn()
    for host in world.hosts:
        host.messages()
    world.start_round(1)
    world.details = {rank: {"round": 1} for rank in range(3)}
    return world


def hang_twice():
    """Return a world that has failed because rank 1 hung at the same line in both rounds."""
    world = ReportingWorld(5, restarts=1).train().report(4, 3, 4, secs=8)
    return restart(world).train().report(4, 3, 4, secs=7)


def strip_markup(page):
    return html.unescape(re.sub(r"(?s)<style>.*</style>|<title>.*</title>|<[^>]*>", "\n", page))


class DisplayTestCase(OperatorTestCase):
    def format_status(self, world):
        self.output.clear()
        self.assertEqual(self.command(self.client(self.http(world.harness)), partial(show_status, as_json=False)), 0)
        return "\n".join(self.output)

    def build_report(self, world):
        return world.harness.controller.reporter.build(world.harness.clock.seconds())

    def list_displays(self, world):
        report = self.build_report(world)
        return [self.format_status(world), "\n".join(format_report(report)), strip_markup(format_html(report))]
