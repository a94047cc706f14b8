"""Environment variables that ranks inherit."""

import unittest

from flodl_tw.core.environ import inheritable_environ, is_per_rank, select_outer_variables


class InheritanceTests(unittest.TestCase):
    def test_mpi_tuning_is_inherited_but_process_identity_is_not(self) -> None:
        tuning = {"OMPI_MCA_btl": "tcp", "PMIX_MCA_gds": "hash"}
        identity = {"OMPI_MCA_ess_base_vpid": "3", "OMPI_COMM_WORLD_RANK": "3"}
        self.assertEqual(inheritable_environ(tuning | identity), tuning)

    def test_launch_restores_the_variables_that_torchrun_does_not_set(self):
        outer = {"SLURM_NODEID": "1", "PMI_RANK": "1", "NODE_RANK": "1", "WATCHDOG_USEC": "5"}
        self.assertEqual(inheritable_environ(outer), {})
        self.assertEqual(select_outer_variables(outer | {"RANK": "1", "FLODL_JOIN_TOKEN": "a"}), outer)


class PerRankVariableTests(unittest.TestCase):
    def test_only_variables_managed_by_the_agent_are_per_rank(self) -> None:
        self.assertTrue(is_per_rank("CUDA_VISIBLE_DEVICES"))
        self.assertFalse(is_per_rank("NCCL_DEBUG"))
