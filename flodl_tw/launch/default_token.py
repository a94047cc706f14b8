"""Chooses the token of a launcher that was given none, and explains a mismatch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.core.addresses import classify, is_address
from flodl_tw.core.tokens import TOKEN_VARIABLE, format_path
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.shared_endpoint import is_controller_separate
from flodl_tw.net.peer_uid import Peer, identify_listener, is_local_address
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.user_token import load_machine_token, load_user_token

REMEDY: Final = f"start every host again with the same {TOKEN_VARIABLE} exported; flodl-tw token creates one"
SLURM_ADVICE: Final = (
    "Under Slurm, export it in the shell, and never put it in srun --export, which everyone can read; "
    "pyxis can share the home instead with --container-mount-home"
)
SEPARATE_CONTROLLER: Final = (
    f"is a separate controller, which launch joins only with its token; pass it with --token-file or {TOKEN_VARIABLE}. "
    "For a separate flodl-tw controller --open-admission, use flodl-tw join"
)
OWN_JOB: Final = "serves another job that has its own token; choose another port, or pass that token with --token-file"


def _may_have_other_hosts(job: Rendezvous) -> bool:
    """Return False if the job has one node and a loopback endpoint, so that no spare can join from elsewhere."""
    assert job.endpoint is not None
    host, _ = job.endpoint
    _, max_nodes = job.nnodes
    is_loopback = host.lower() == "localhost" or (is_address(host) and classify(host).loopback)
    return max_nodes > 1 or not is_loopback


class DefaultToken:
    def __init__(self, environ: Mapping[str, str], job: Rendezvous, warn: Callable[[str], None]) -> None:
        """Read or create the user's token. This call blocks."""
        has_other_hosts = _may_have_other_hosts(job)
        self._token = load_user_token(environ, has_other_hosts=has_other_hosts)
        if has_other_hosts and self._token.is_faulty:
            warn(f"hosts on other machines cannot join, because {self._describe_faulty_file()}")
        self._is_own_server = False
        """Whether another process of this user or of root has the endpoint, on this machine."""
        self._is_own_separate_controller = False
        self._machine_token = load_machine_token()
        self._uses_machine_token = False

    def configure(self, settings: ControllerSettings) -> ControllerSettings:
        return replace(settings, token=self._token.value, machine_token=self._machine_token)

    async def inspect(self, clock: IReactorTime, addresses: Sequence[str], port: int) -> None:
        """Find out what has the endpoint, if it is on this machine."""
        # Without a token, this host could also reach an open controller at a remote address of the same name.
        is_local = all(classify(address).loopback or is_local_address(address) for address in addresses)
        local = addresses if is_local else ()
        own = next((address for address in local if identify_listener(address, port) is Peer.OWNER), None)
        self._is_own_server = own is not None
        self._is_own_separate_controller = own is not None and await is_controller_separate(clock, (own, port))

    def choose(self) -> bytes | None:
        """Return the token, or None for a controller that knows this user by the socket."""
        if self._is_own_separate_controller:
            return None
        return self._machine_token if self._uses_machine_token and self._is_own_server else self._token.value

    def switch(self) -> None:
        """Try the other token next. The user's job on this machine may have another home, or predate its file."""
        self._uses_machine_token = self._is_own_server and not self._uses_machine_token

    async def explain_refusal(self, clock: IReactorTime, address: tuple[str, int]) -> str:
        """Return why the endpoint has refused this host, and what to do, as the end of a sentence."""
        if await is_controller_separate(clock, address):
            return SEPARATE_CONTROLLER
        if self._is_own_server:
            return OWN_JOB
        return f"does not have this host's token. If it is another user's job, choose another port. {self._advise()}"

    def describe_stranger(self, *, lacks_hosts: bool) -> str:
        problem = "it does not have this host's token"
        return f"{problem}. {self._advise()}" if lacks_hosts else problem

    def _advise(self) -> str:
        token = self._token
        path = format_path(str(token.path))
        if token.is_faulty:
            return f"If both hosts are yours, the cause is that {self._describe_faulty_file()}"
        if token.problem:
            cause = f"this one cannot use {path} ({token.problem})"
        else:
            cause = f"they have not read the same {path}, as without a shared home"
        return f"If both hosts are yours, {cause}: {REMEDY}. {SLURM_ADVICE}"

    def _describe_faulty_file(self) -> str:
        path = format_path(str(self._token.path))
        return f"{path} is unusable ({self._token.problem}): delete it, and start every host again"
