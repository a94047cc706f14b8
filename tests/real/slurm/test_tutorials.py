"""Common forms of batch script, run with both torchrun and ``flodl-tw launch``."""

from tests.real.slurm.cases import C10D, SlurmTestCase
from tests.support.full import full_only

COMPARED = (
    *("SLURMD_NODENAME", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "WORLD_SIZE", "CUDA_VISIBLE_DEVICES"),
    *("SLURM_NODEID", "SLURM_PROCID", "SLURM_LOCALID", "SLURM_NTASKS"),
)


class TutorialTests(SlurmTestCase):
    def compare(self, options, script, world_size, *names):
        """Check that both launchers set the same ``SLURM_*`` names, and the same values for the compared variables."""
        results = []
        for launcher in (f"{self.use_torch()} -m torch.distributed.run", "flodl-tw launch"):
            self.submit(f"-N2 --nodelist node[1-2] {options}", script.replace("torchrun", launcher))
            self.assert_completes(world_size)
            environs = [event["environ"] for event in self.find_events("start")]
            values = sorted([environ.get(name) for name in (*COMPARED, *names)] for environ in environs)
            results.append((values, {name for environ in environs for name in environ if name.startswith("SLURM_")}))
        self.assertEqual(*results)

    def test_node_rank_that_the_batch_shell_expands(self):
        self.compare("", f"srun torchrun --nnodes 2 --node_rank $SLURM_NODEID {C10D} rank.py", 2)
        self.assertEqual(self.read("out").count("same --node-rank"), 1)

    def test_static_rendezvous(self):
        options = "--nnodes $SLURM_NNODES --nproc_per_node 2 --node_rank $SLURM_PROCID --master_addr node1 --tee 3"
        self.compare("--gres gpu:2", f"srun bash -c 'torchrun {options} rank.py'", 4, "RANK")

    def test_distinct_node_ranks_fix_the_order(self):
        self.submit("-N2", f"srun bash -c 'flodl-tw launch --node_rank $((1 - SLURM_NODEID)) {C10D} rank.py'")
        self.assert_completes(2)
        self.assertEqual(self.find_events("start", rank=0)[0]["host"], "node2")

    @full_only
    def test_c10d_with_the_first_nodes_address(self):
        script = (
            "ip=$(srun -N1 -n1 -w node1 hostname --ip-address)\n"
            "srun torchrun --nnodes 2 --rdzv_id $RANDOM --rdzv_backend c10d --rdzv_endpoint $ip:29500 rank.py"
        )
        self.compare("-n2 --gpus-per-task 1", script, 2)

    @full_only
    def test_one_step_per_node(self):
        step = "srun -N1 -n1 -w node$((i + 1)) torchrun --nnodes 2 --node-rank $i --master-addr node1 rank.py"
        self.compare("", f"for i in 0 1; do {step} & done; wait", 2, "RANK")
