"""Environment variables that ranks inherit."""

import unittest

from flodl_tw.core.environ import inheritable_environ, is_per_rank, select_slurm_variables


class InheritanceTests(unittest.TestCase):
    def test_mpi_tuning_is_inherited_but_process_identity_is_not(self) -> None:
        tuning = {"OMPI_MCA_btl": "tcp", "PMIX_MCA_gds": "hash"}
        identity = {"OMPI_MCA_ess_base_vpid": "3", "OMPI_COMM_WORLD_RANK": "3"}
        self.assertEqual(inheritable_environ(tuning | identity), tuning)

    def test_launch_restores_only_slurms_variables(self):
        slurm = {"SLURM_NODEID": "1", "SLURM_STEP_ID": "0"}
        self.assertEqual(inheritable_environ(slurm), {})
        self.assertEqual(select_slurm_variables(slurm | {"PMI_RANK": "1"}), slurm)


class PerRankVariableTests(unittest.TestCase):
    def test_only_variables_managed_by_the_agent_are_per_rank(self) -> None:
        self.assertTrue(is_per_rank("CUDA_VISIBLE_DEVICES"))
        self.assertFalse(is_per_rank("NCCL_DEBUG"))
