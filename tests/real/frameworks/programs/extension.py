"""Builds a C++ extension in the directory BUILD after the first collective.

usage: extension.py BUILD
"""

import ctypes
import json
import sys
from pathlib import Path

import torch.distributed as dist
from torch.utils import cpp_extension

directory = Path(sys.argv[1])
dist.init_process_group("gloo")
dist.barrier()
cpp_extension.load("op", [str(directory / "op.cpp")], build_directory=str(directory), is_python_module=False)
dist.barrier()
print(json.dumps({"rank": dist.get_rank(), "answer": ctypes.CDLL(directory / "op.so").answer()}), flush=True)
dist.destroy_process_group()
