"""The environment of a rank under ``launch``, which follows torchrun more closely than under ``join`` and ``run``."""

import unittest

from flodl_tw.agent.gpu.devices import Device
from flodl_tw.agent.gpu.visibility import GpuView
from flodl_tw.agent.round.rank_command import build_rank_command
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.rank_setup import RankSetup
from flodl_tw.core.wire.assignment import Assignment, Group

ASSIGNMENT = Assignment("a", (0,), 1, 1, ("head", 1), "", Group(0, 1, "id", store=True))
OUTER = {
    **{"NODE_RANK": "3", "OMPI_COMM_WORLD_RANK": "3", "PMI_SIZE": "4", "SLURM_PROCID": "3"},
    **{"TORCHELASTIC_CUSTOM": "1", "NOTIFY_SOCKET": "/run/notify"},
}


def build_environ(base, *, is_launch=True, view=GpuView.INHERITED, label="", is_plain=False):
    setups = (RankSetup(0, "default", "", 0, 0),) if is_launch else ()
    settings = AgentSettings(("head", 1), "a", ("true",), rank_setups=setups, gpu_view=view, is_plain=is_plain)
    return build_rank_command(settings, [Device(0, "5", label)], ASSIGNMENT, base, 0, None)[1]


class LaunchEnvironmentTests(unittest.TestCase):
    def test_only_launch_passes_on_the_variables_of_outer_launchers(self):
        self.assertLessEqual(OUTER.items(), build_environ(OUTER).items())
        self.assertEqual(build_environ(OUTER, is_launch=False).keys() & OUTER, set())

    def test_launch_withholds_its_own_rank_files_and_token(self):
        names = (
            "RANK",
            "TORCHELASTIC_RUN_ID",
            "TORCHELASTIC_ERROR_FILE",
            "TORCHELASTIC_TIMER_FILE",
            "FLODL_JOIN_TOKEN",
        )
        self.assertNotIn("outer", build_environ(dict.fromkeys(names, "outer")).values())

    def test_virtual_rank_keeps_the_device_order_unless_a_tool_numbered_the_gpu(self):
        fastest = {"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}
        for base, label, expected in (({}, "", None), (fastest, "", "FASTEST_FIRST"), (fastest, "H100", "PCI_BUS_ID")):
            with self.subTest(base=base, label=label):
                environ = build_environ(base, view=GpuView.VIRTUAL, label=label)
                self.assertEqual((environ["CUDA_VISIBLE_DEVICES"], environ.get("CUDA_DEVICE_ORDER")), ("5", expected))


class PlainEnvironmentTests(unittest.TestCase):
    def test_only_the_variables_of_distributed_training_are_omitted(self):
        names = """
            RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_NAME ROLE_RANK ROLE_WORLD_SIZE
            MASTER_ADDR MASTER_PORT TORCHELASTIC_USE_AGENT_STORE
        """
        expected = build_environ(OUTER)
        for name in names.split():
            del expected[name]
        self.assertEqual(build_environ(OUTER, is_plain=True), expected)

    def test_variables_of_the_user_are_unchanged(self):
        base = {"MASTER_ADDR": "localhost", "MASTER_PORT": "7", "LOCAL_RANK": "-1", "CUDA_VISIBLE_DEVICES": "3,1"}
        self.assertLessEqual(base.items(), build_environ(base, is_plain=True).items())
