"""Stand-ins for accelerate and torchrun. The variable ACTION holds the code that accelerate's command runs."""

from tests.loopback.agents import AgentTestCase

FILES = {
    "site/torch/__init__.py": "",
    "site/torch/distributed/run.py": """
import argparse
def get_args_parser():
    parser = argparse.ArgumentParser()
    for name in ("nproc_per_node", "master_port", "module", "no_python"):
        parser.add_argument(f"--{name}")
    parser.add_argument("training_script")
    parser.add_argument("training_script_args", nargs=argparse.REMAINDER)
    return parser
""",
    "site/accelerate/__init__.py": "",
    "site/accelerate/utils/__init__.py": """
import os
def prepare_simple_launcher_cmd_env(args):
    return [], {**os.environ, "ADDED": "plain"}
""",
    "site/accelerate/utils/launch.py": "",
    "site/accelerate/commands/launch.py": """
import os
from torch.distributed import run
def multi_gpu_launcher(args):
    os.environ["ADDED"] = "-".join(["only", "for", "the", "ranks"])
    run.run(args)
default_config_file = "accelerate/zero3.yaml"
def load_config_from_file(config_file):
    raise AttributeError("no attribute 'get'")
def simple_launcher(args):
    print("the script ran")
deepspeed_launcher = future_launcher = simple_launcher
""",
    "site/accelerate/commands/accelerate_cli.py": """
import os, subprocess, sys, time
from accelerate.commands import launch
def main():
    assert "FLODL_JOIN_TOKEN" not in os.environ
    args = launch.run.get_args_parser().parse_args(["--nproc_per_node=2", *sys.argv[2:]])
    args.num_machines = 1
    args.num_processes = 2
    exec(os.environ.get("ACTION", "launch.multi_gpu_launcher(args)"))
""",
    "accelerate/zero3.yaml": "",
    "train.py": """
import os, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] < os.environ["TORCHELASTIC_MAX_RESTARTS"]:
    sys.exit(3)
os.write(1, f"{len(os.environ['ADDED'])} {sys.argv[1:]}\\n".encode())
""",
    "wait.py": "import time; print('training'); time.sleep(600)",
}


class AccelerateTestCase(AgentTestCase):
    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        for name, text in FILES.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        self.environ = {"HOME": str(self.directory), "PYTHONPATH": str(self.directory / "site")}

    def launch(self, options="", arguments="train.py", **environ):
        words = (*options.split(), "accelerate", "launch", *arguments.split())
        return self.command("launch", *words, environ=self.environ | environ, cwd=self.directory)
