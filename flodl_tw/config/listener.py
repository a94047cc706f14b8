"""Parses the controller's listener options: port, TLS, proxies and forwarded channels."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping

from flodl_tw.config import controller_options as opt
from flodl_tw.config.option import AnyOption
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.addresses import classify, is_address, parse_backend
from flodl_tw.core.errors import SettingError
from flodl_tw.core.run.settings import ForwardSettings
from flodl_tw.core.tls import ServerTls
from flodl_tw.core.tokens import format_path
from flodl_tw.core.wire.proxy_protocol import Network, parse_networks


def read_port(options: OptionReader) -> int:
    port = options[opt.PORT]
    if port == 0 and options[opt.PORT_FILE] is None:
        raise SettingError("--port", 0, "hosts could not discover the port", "add --port-file or set a fixed port")
    return port


def read_server_tls(options: OptionReader) -> ServerTls | None:
    certificate = _absolute(options[opt.TLS_CERT])
    key = _absolute(options[opt.TLS_KEY])
    client_ca = _absolute(options[opt.TLS_CLIENT_CA])
    is_required = options[opt.TLS_REQUIRED]
    if certificate is not None and key is not None:
        return ServerTls(certificate, key, client_ca, is_required)

    given = [option.name for option in (opt.TLS_CERT, opt.TLS_KEY, opt.TLS_CLIENT_CA) if option in options]
    if is_required:
        given.append(opt.TLS_REQUIRED.name)
    if given:
        hint = "set --tls-cert and --tls-key; flodl-tw token --pki DIR creates both"
        raise SettingError(f"--{given[0]}", "", "TLS requires a certificate and a key", hint)
    return None


def _absolute(path: str | None) -> str | None:
    """Make ``path`` absolute, because the file is reloaded after the daemon changes directory."""
    return None if path is None else os.path.abspath(path)


def key_permission_warnings(options: OptionReader) -> tuple[str, ...]:
    """Return a warning if other users can read the TLS key. It is not an error: chmod fails on mounted secrets."""
    path = options[opt.TLS_KEY]
    with contextlib.suppress(OSError):
        if path is not None and os.stat(path).st_mode & 0o077:
            return (f"--tls-key {format_path(path)}: other users can read the key; run chmod 600 on it",)
    return ()


def read_proxies(options: OptionReader) -> tuple[Network, ...]:
    """Return the networks whose connections start with a PROXY header."""
    text = options[opt.PROXY_PROTOCOL_FROM]
    try:
        return () if text is None else parse_networks(text)
    except ValueError as error:
        hint = "list your proxies, such as 10.0.0.7,10.0.1.0/24"
        raise options.error(opt.PROXY_PROTOCOL_FROM, str(error), hint) from None


def proxy_trust_warnings(options: OptionReader) -> tuple[str, ...]:
    """Return a warning if every address is trusted as a proxy."""
    if all(network.prefixlen for network in read_proxies(options)):
        return ()
    named = f"{options.source(opt.PROXY_PROTOCOL_FROM)} {options[opt.PROXY_PROTOCOL_FROM]}"
    return (f"{named}: any client can spoof its address; list only your proxies",)


def store_exposure_warnings(options: OptionReader) -> tuple[str, ...]:
    """Return a warning if local clients need the token for everything except the torch.distributed store."""
    if not options[opt.LOOPBACK_NEEDS_TOKEN] or not options[opt.STORE] or options[opt.STORE_ADMISSION]:
        return ()
    problem = "if hosts join through a local proxy, all of its clients can use the store without the token"
    # Failover rules out --store-admission agent, and its hosts do not use the controller's store.
    fix = "--store off" if options[opt.RESUME_TIMEOUT] else "--store-admission agent"
    return (f"--loopback-needs-token: {problem}; add {fix}",)


def read_backends(options: OptionReader, rendezvous: str) -> dict[str, tuple[str, ...]]:
    """Return the endpoints to which each channel (rendezvous, data or control) is forwarded."""
    named = {option.name: options[option] for option in (opt.DATA, opt.CONTROL)}
    if rendezvous not in ("native", "off"):
        named["rendezvous"] = rendezvous
    backends = {name: tuple(text.split(",")) for name, text in named.items() if text is not None}
    for name, endpoints in backends.items():
        for endpoint in endpoints:
            _check_backend(options, name, endpoint)
    return backends


def _check_backend(options: OptionReader, name: str, endpoint: str) -> None:
    """Raise SettingError unless ``endpoint`` is a Unix socket, or a TCP port other than the controller's own."""
    # SettingError is a ValueError, so the handler below would blame the backend for these options.
    own_names = ("localhost", options[opt.INTERFACE])
    own_port = read_port(options)

    try:
        parsed = parse_backend(endpoint)
        if isinstance(parsed, str):
            return
        host, port = parsed
        if port != own_port:
            return
        if host in own_names or (is_address(host) and classify(host).loopback):
            raise ValueError("the controller would forward to its own port")
    except ValueError as error:
        modes = "native, off, " if name == "rendezvous" else ""
        hint = f"use {modes}tcp:HOST:PORT or unix:PATH"
        raise SettingError(f"--{name}", repr(endpoint), f"invalid backend ({error})", hint) from None


def read_forward_settings(options: OptionReader, backends: Mapping[str, tuple[str, ...]]) -> ForwardSettings:
    dependent: tuple[AnyOption, ...] = (opt.MAX_FORWARDS, opt.LOG_FORWARDS, opt.FORWARD_GRACE)
    for option in dependent:
        if options.get(option, None) and not backends and options[opt.COORDINATOR] is None:
            hint = "forward a channel with --rendezvous, --data or --control, or remove this option"
            raise options.error(option, "no channel is forwarded", hint)
    return ForwardSettings(
        most=options[opt.MAX_FORWARDS], log=options[opt.LOG_FORWARDS], grace_secs=options[opt.FORWARD_GRACE]
    )


def read_send_proxy(options: OptionReader, backends: Mapping[str, tuple[str, ...]]) -> frozenset[str]:
    """Return the forwarded channels whose destination servers receive a PROXY header."""
    text = options[opt.SEND_PROXY]
    names = frozenset() if text is None else frozenset(name.strip() for name in text.split(","))
    if not names <= set(backends):
        problem = f"expected forwarded channels (currently {', '.join(backends) or 'none'})"
        raise options.error(
            opt.SEND_PROXY, problem, "list only channels forwarded with --rendezvous, --data or --control"
        )
    return names
