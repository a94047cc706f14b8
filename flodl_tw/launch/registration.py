"""A running controller's entry in the job directory."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Callable, Mapping
from functools import partial

from flodl_tw.core.addresses import LOOPBACK, classify, is_address
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.tokens import SALT_BYTES
from flodl_tw.launch.slurm import read_slurm_ids
from flodl_tw.server import ControllerServer
from flodl_tw.storage.job_dir import ID_BYTES, JobDirectory, JobRecord
from flodl_tw.util.timers import after
from flodl_tw.web.auth import JobIdentity


class Registration:
    """Writes the entry on the server's I/O thread, so that a hung home directory cannot block the job."""

    def __init__(self, environ: Mapping[str, str], log: Callable[[str, str], None]) -> None:
        self.identity = JobIdentity(secrets.token_hex(ID_BYTES), secrets.token_bytes(SALT_BYTES))
        self._directory = JobDirectory(environ)
        self._slurm_ids = read_slurm_ids(environ)
        self._log = log

    def open(self, server: ControllerServer, interface: str, names: tuple[str, ...]) -> None:
        """Record the job. ``interface`` is a loopback address, or empty if other machines can connect to ``names``."""
        hostname, rdzv_id = socket.gethostname(), server.controller.settings.required_run_id
        hosts = [name for name in names if name != "localhost" and not (is_address(name) and classify(name).loopback)]
        record = JobRecord(
            job_id=self.identity.job_id,
            aliases=tuple(dict.fromkeys(filter(None, (rdzv_id, *self._slurm_ids)))),
            started_at=time.time(),
            hostname=hostname,
            port=server.port,
            local_address=interface or LOOPBACK,
            remote_hosts=() if interface else tuple(dict.fromkeys((*hosts, hostname))),
        )
        submit = partial(server.disk.submit, self._directory.path, partial(self._write, record), self._report)
        # The I/O thread starts only once the reactor runs.
        after(server.controller.clock, 0, submit)

    def close(self, server: ControllerServer) -> None:
        server.disk.submit(self._directory.path, partial(self._directory.mark_ended, self.identity.job_id))

    def remove(self, server: ControllerServer) -> None:
        server.disk.submit(self._directory.path, partial(self._directory.remove, self.identity.job_id))

    def _write(self, record: JobRecord) -> OSError | None:
        try:
            self._directory.add(record, self.identity.operator_token)
        except OSError as error:
            return error
        return None

    def _report(self, error: OSError | None) -> None:
        if error is None:
            self._log(f"job ID: {self.identity.job_id}", "info")
        elif not isinstance(error, FileNotFoundError):  # Service accounts often have no home.
            problem = f"cannot record the job in {self._directory.path} ({error.strerror})"
            self._log(make_printable(f"{problem}; pass its address to other commands, or set XDG_STATE_HOME"), "info")
