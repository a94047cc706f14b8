"""The background load of an experiment tracker, which continues during a hang."""

import json
import os
import time
from pathlib import Path

SOURCES = ("/proc/stat", "/proc/meminfo", "/proc/net/dev", "/proc/self/status")


def track(name, interval_secs):
    with open(f"{name}-{os.getpid()}.log", "w") as log:
        while True:
            statistics = [Path(source).read_text() for source in SOURCES]
            print(json.dumps(statistics)[:1500], file=log, flush=True)
            time.sleep(interval_secs)


if __name__ == "__main__":
    track("service", 2)
