"""Stand-ins for the packages that a warm restart preloads."""

from __future__ import annotations

PACKAGES = {
    "torch/__init__.py": """
import array, ctypes, os, random, sys, tempfile
IMPORTED_BY = os.getpid()
getenv = ctypes.CDLL(None).getenv
getenv.restype = ctypes.c_char_p
SETTINGS = {"threads": (getenv(b"OMP_NUM_THREADS") or b"").decode(), "logs": os.environ.get("TORCH_LOGS")}
default_generator = random.Random()
default_generator.get_state = lambda: array.array("Q", default_generator.getstate()[1])
scratch = tempfile.TemporaryDirectory()
print("torch warns", file=sys.stderr)
from torch import cuda
from torch.distributed import distributed_c10d
""",
    "torch/cuda.py": "def is_initialized(): return False",
    "torch/_dynamo.py": """
import os, torch
torch_settings = {"disable": os.getenv("TORCH_COMPILE_DISABLE"), "cache": os.environ.setdefault("CACHE", "default")}
""",
    "torch/distributed/__init__.py": "",
    "torch/distributed/distributed_c10d.py": """
class _world:
    pg_names, pg_group_ranks = {}, {}
class Group:
    _device_types, polls = (), 0
    def _get_sequence_number_for_group(self):
        Group.polls += 1
        return Group.polls
def is_initialized(): return bool(_world.pg_names)
def init_process_group(): _world.pg_names[Group()] = "0"
""",
    "sitecustomize.py": "import os; RANK = os.getenv('RANK')",
}
