"""The ``tunnel`` command: a loopback proxy to the controller for clients without TLS support."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError

from flodl_tw.agent.settings import read_trust
from flodl_tw.cli import terminal
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.wire.preamble import VERSION, encode_tunnel_preamble
from flodl_tw.limits import SCALE_VARIABLE, Limits, parse_scale
from flodl_tw.net.connector import create_endpoint, create_tls_wrapper
from flodl_tw.net.tunnel import Tunnel


def tunnel(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    controller = options.get_endpoint("address")
    if controller is None:
        raise SettingError("HOST[:PORT]", "", "missing argument", "specify the controller's address")
    trust = read_trust(options)
    port = options[opt.PORT]
    scale, _ = parse_scale(options.get_env(SCALE_VARIABLE))
    limits = Limits.at(scale)

    controller_host, _ = controller
    wrap = create_tls_wrapper(trust, controller_host)
    reactor = terminal.prepare_reactor()
    endpoint = wrap(create_endpoint(reactor, *controller, limits.connect))
    proxy = Tunnel(reactor, endpoint.connect, limits, terminal.log)
    # Its clients may run under any account, and the controller treats them as it treats remote ones.
    proxy.is_private = False
    try:
        local = proxy.open(port)
    except CannotListenError as error:
        problem = f"cannot listen on this port ({error.socketError.strerror})"
        raise SettingError(options.source(opt.PORT), port, problem, "choose another --port, or 0 for any") from None

    if trust is not None:
        # TLS implies a flodl-tw controller, which reads this preamble and directs flodl's ranks to the tunnel.
        proxy.preamble = partial(encode_tunnel_preamble, VERSION, *local)
    mode = "in plaintext" if trust is None else "over TLS"
    terminal.log(f"forwarding {format_endpoint(*local)} to {format_endpoint(*controller)} {mode}")

    async def serve_forever() -> int:
        await Deferred[None]()
        return 0

    return terminal.run_reactor(reactor, serve_forever)
