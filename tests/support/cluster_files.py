"""A sample cluster file, and a base class that loads it."""

from __future__ import annotations

import shutil
import tempfile
import unittest
from pathlib import Path

from flodl_tw.config.cluster_file import ClusterFile, read_cluster_file
from flodl_tw.core.errors import SettingError
from flodl_tw.settings import ControllerSettings

TOKEN = "0123456789abcdef0123456789abcdef"
# The tables below edit this file and refer to its line numbers.
FILE = """\
cluster:
  controller:
    host: head
    port: 1400
    join:
      start: auto
  workers:
    - host: a
      ranks: [0, 1]
      local_devices: [0, 1]
      nccl_socket_ifname: eth0
      path: /srv
      tunnel: false
    - host: b
      ranks: [2]
      local_devices: all
      nccl_socket_ifname: eth0
      path: /srv
      env: {A: b}
  env: {C: d}
  gpu_ram_share: 0.5
"""


def summarize(file: ClusterFile) -> tuple[object, ...]:
    return texts(file), file.roster, (file.token, file.open_admission, file.walk_in)


def texts(file: ClusterFile) -> dict[str, str]:
    return {name: value.text for name, value in file.options.items()}


class ClusterFileTestCase(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)

    def read(self, content: str | bytes, start: str | None = None) -> ClusterFile:
        path = self.directory / "fdl.yml"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_cluster_file(str(path), start)

    def refused(self, content: str | bytes) -> str:
        """Return the error message with the temporary directory removed."""
        with self.assertRaises(SettingError) as caught:
            self.read(content)
            ControllerSettings.from_options({"cluster": self.directory / "fdl.yml", "port-file": "port"})
        text = str(caught.exception).replace(f"{self.directory}/", "")
        self.assertTrue(text.startswith("--cluster fdl.yml"), text)
        self.assertTrue(text.isprintable(), text)
        self.assertNotIn(TOKEN[:24], text)
        return text

    def refused_join(self, *lines: str, file: str = FILE) -> str:
        return self.refused(file.replace("      start: auto\n", "".join(f"      {line}\n" for line in lines)))
