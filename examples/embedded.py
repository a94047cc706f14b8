"""Embed a controller in a Twisted application that also serves its own web page.

Run it with ``python examples/embedded.py``. See docs/embedding.md for details.
"""

import treq
from klein import Klein
from twisted.internet.defer import gatherResults
from twisted.internet.endpoints import clientFromString, serverFromString
from twisted.internet.task import react
from twisted.web.server import Site

from flodl_tw import ControllerServer, ControllerSettings
from flodl_tw.testing import SimulatedHost, make_hello


def create_site(server):
    """Create the application's site, which serves a one-line run status."""
    app = Klein()

    @app.route("/")
    def show_status(request):
        state = server.state()
        return f"{state['phase']}: {state['joined_ranks']} ranks\n"

    return Site(app.resource())


async def main(reactor):
    """Form a world of two hosts with two ranks each, and wait for the run to finish."""
    settings = ControllerSettings.from_options({"backend": "cpu", "min-rank-start": 4, "target-ranks": 4})
    server = ControllerServer(reactor, settings, serverFromString(reactor, "tcp:0:interface=127.0.0.1"))
    server.startService()
    await server.when_listening()
    site_port = await serverFromString(reactor, "tcp:0:interface=127.0.0.1").listen(create_site(server))
    print(f"controller on port {server.port}, site on port {site_port.getHost().port}")

    # Simulated hosts need no GPUs or processes, and report success after one second.
    controller = clientFromString(reactor, f"tcp:127.0.0.1:{server.port}")
    hosts = [SimulatedHost(reactor, make_hello(name, devices=2)) for name in ("gpu-a", "gpu-b")]
    await gatherResults([host.join(controller) for host in hosts])

    world = await server.when_formed()
    print(f"the world has formed: {world.world_size} ranks")
    response = await treq.get(f"http://127.0.0.1:{site_port.getHost().port}/")
    print(f"site: {(await response.text()).strip()}")
    result = await server.when_over()
    print(f"the run is {result.phase.value}" + (f": {result.failure}" if result.failure else ""))

    await site_port.stopListening()
    await server.stopService()


if __name__ == "__main__":
    react(main)
