"""Launchers that inherit Slurm's variables from an interactive shell, another step or another job."""

from collections import defaultdict

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only

LAUNCH = "flodl-tw launch --rdzv-conf join_timeout=60 rank.py"
CONTAINER = "unshare --pid --fork --mount-proc"


class InheritanceTests(SlurmTestCase):
    def setUp(self):
        super().setUp()
        self.touch("finish")
        (self.home / "wrapper.sh").write_text(f"{LAUNCH}\nexit\n")

    def run_in_terminal(self, command, typed=""):
        """Run a command on a terminal, and type a line at its first prompt."""
        typist = f"until [ -e prompt -o -e ended ]; do sleep 0.1; done; echo '{typed}'"
        typist += "; until [ -e ended ]; do sleep 0.1; done"
        line = f"PROMPT_COMMAND='touch prompt' {command}; touch ended"
        self.shell(f'rm -f prompt ended; ({typist}) | script --quiet --command "{line}" /dev/null >>out')

    def write_cases(self, cases):
        lines = (f"export CASE={name}; {command}\n" for name, (command, _) in cases.items())
        (self.home / "cases.sh").write_text("".join(lines))

    def assert_worlds(self, sizes):
        """Check that each case ran exactly one world, of the given size."""
        self.wait_until(lambda: not self.shell("squeue --noheader"))
        worlds = defaultdict(list)
        for event in sorted(self.find_events("start"), key=lambda event: event["rank"]):
            worlds[event["environ"]["CASE"]].append((event["rank"], event["world_size"]))
        self.assertEqual(dict(worlds), {name: [(n, size) for n in range(size)] for name, size in sizes.items()})

    def test_commands_in_an_interactive_shell(self):
        # On Slurm 24.11, this job's srun inherits the shell's request for GPUs, and fails if the job has none.
        sbatch = "sbatch -N2 --gpus-per-node 1 --output out --open-mode append"
        cases = {
            "typed": (LAUNCH, 1),
            "nohup": (f"nohup {LAUNCH} </dev/null >>out 2>&1 & wait", 1),
            "typed-container": (f"{CONTAINER} {LAUNCH} </dev/null", 1),
            "step": (f"srun --overlap {LAUNCH}", 4),
            "step-wrapper": ("srun --overlap bash wrapper.sh", 4),
            "step-container": (f"srun --overlap {CONTAINER} {LAUNCH}", 4),
            "batch-step": (f"{sbatch} --wrap 'srun {LAUNCH}'", 2),
        }
        self.write_cases(cases)
        self.run_in_terminal("srun -N2 --gpus-per-node 2 --pty bash --norc", ". ./cases.sh; exit")
        self.assert_worlds({name: size for name, (_, size) in cases.items()})

    def test_jobs_submitted_from_a_step(self):
        sbatch = "sbatch --output out --open-mode append"
        cases = {
            "batch": (f"{sbatch} -N2 --wrap 'bash wrapper.sh'", 1),
            "batch-exec": (f"{sbatch} -N2 --wrap 'exec {LAUNCH}'", 1),
            "batch-container": (f"{sbatch} -N1 -n1 --wrap '{CONTAINER} {LAUNCH}'", 1),
            "salloc": (f"salloc -N2 {LAUNCH}", 1),
            "jupyter": (f"JPY_SESSION_NAME=train.ipynb {LAUNCH}", 1),
        }
        self.write_cases(cases)
        self.shell("srun -N2 --gpus-per-node 2 bash -c '[ $SLURM_PROCID != 0 ] || . ./cases.sh' >>out 2>&1")
        self.assert_worlds({name: size for name, (_, size) in cases.items()})

    @full_only
    def test_tasks_of_a_step_with_a_terminal_form_one_job(self):
        self.run_in_terminal(f"CASE=direct srun -N2 --pty {LAUNCH}")
        self.run_in_terminal("CASE=wrapper srun -N2 --pty bash wrapper.sh")
        self.assert_worlds({"direct": 2, "wrapper": 2})
