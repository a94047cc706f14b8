"""A trainer that is installed as a package, so that no frame of its stack is in the user's own files."""

import os
import sys
from pathlib import Path

from harness import RANK

SOURCE = """\
from pathlib import Path

import torch.distributed as dist
from harness import inject


def main():
    dist.init_process_group("gloo")
    if inject("missing-file"):
        Path("vocabulary.txt").read_text()
    dist.barrier()
    dist.destroy_process_group()


main()
"""

if __name__ == "__main__":
    packages = Path(f"environment-{RANK}/site-packages").absolute()
    (packages / "trainer").mkdir(parents=True)
    (packages / "trainer/fit.py").write_text(SOURCE)
    path = os.pathsep.join([str(packages), str(Path(__file__).parent)])
    os.execve(sys.executable, [sys.executable, "-m", "trainer.fit"], os.environ | {"PYTHONPATH": path})
