"""A stand-in for nvidia-smi. ``gpu_driver.py`` installs it, and describes the GPUs in a JSON file beside it."""

import argparse
import json
import sys
import time
from pathlib import Path

ALIASES = {"gpu_uuid": "uuid", "gpu_bus_id": "pci.bus_id", "gpu_name": "name"}
INVALID_ARGUMENT, GPU_IS_LOST = 2, 15


def list_processes(gpu, query):
    """Print the live processes that have registered themselves with a file ``process-GPU-PID``."""
    for path in Path(__file__).parent.glob(f"process-{gpu['index']}-*"):
        pid = path.name.rpartition("-")[2]
        row = {**gpu, "pid": pid, "process_name": "python", "used_memory": "512", "used_gpu_memory": "512"}
        if Path("/proc", pid).exists():
            print(", ".join(row[ALIASES.get(name, name)] for name in query.split(",")))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("-L", "--list-gpus", action="store_true")
    parser.add_argument("-i", "--id")
    parser.add_argument("--format", default="csv")
    parser.add_argument("--query-gpu", default="")
    parser.add_argument("--query-compute-apps")
    options = parser.parse_args()
    state = json.loads(Path(__file__).with_suffix(".json").read_text())
    if state["is_hung"]:
        time.sleep(120)
    names = options.query_gpu.replace("clocks_event_reasons", "clocks_throttle_reasons").split(",")
    fields = [ALIASES.get(name, name) for name in names if name]
    for field in fields:
        if field not in state["gpus"][0]:
            print(f'Field "{field}" is not a valid field to query.\n')
            return INVALID_ARGUMENT
    gpus = [gpu for gpu in state["gpus"] if not options.id or set(options.id.split(",")) & set(gpu.values())]
    for gpu in gpus:
        if gpu["lost"] == "fails":
            problem = "GPU is lost.  Reboot the system to recover this GPU"
            print(f"Unable to determine the device handle for GPU {gpu['pci.bus_id'][4:]}: {problem}\n")
            return GPU_IS_LOST
    if fields and "noheader" not in options.format:
        print(", ".join(names))
    for gpu in gpus:
        if gpu["lost"] == "omits":
            print(
                f"Unable to determine the device handle for GPU{gpu['index']}: {gpu['pci.bus_id'][4:]}: Unknown Error"
            )
        elif options.list_gpus:
            print(f"GPU {gpu['index']}: {gpu['name']} (UUID: {gpu['uuid']})")
        elif options.query_compute_apps:
            list_processes(gpu, options.query_compute_apps)
        elif fields:
            print(", ".join(gpu[field] for field in fields))
    return 0


if __name__ == "__main__":
    sys.exit(main())
