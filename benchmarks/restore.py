"""The memory and time in which --auto-resume loads renamed weights, against loading them with from_pretrained.

Each measurement has a process of its own, which creates a model, saves it, and loads it again. Memory is the peak
growth of its resident size during that load, including the mapped pages of the checkpoint.
"""

from __future__ import annotations

import os
import subprocess

from benchmarks.figures import OURS
from benchmarks.shared import HERE, ROOT, BenchmarkParser, Comparison

MODELS = {"experts": "Qwen3-MoE with two layers", "embedding": "LLaVA that is mostly one embedding"}


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--runs 1 --mib 32")
    parser.add_argument("--runs", type=int, default=3, help="loads for each model and method")
    parser.add_argument("--mib", type=int, default=1024, help="size of each model")
    parser.add_torch_option(frameworks=True)
    options = parser.parse_options()
    program = (options.torch_python, HERE / "programs/restore_weights.py", ROOT / "flodl_tw/agent/rank_site")
    environ = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    table = Comparison()
    for _ in range(options.runs):
        for model, title in MODELS.items():
            for method in (OURS, "from_pretrained"):
                output = subprocess.check_output([*program, model, str(options.mib), method], env=environ)
                mib, secs = map(float, output.split())
                table.add(f"{title}: memory", "MiB", method, mib)
                table.add(f"{title}: time", "s", method, secs)
    table.print()


if __name__ == "__main__":
    main()
