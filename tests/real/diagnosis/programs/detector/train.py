"""A script with sibling modules. A runner trains under DDP, and hooks do everything else."""

import comm
from engine import Runner
from harness import run
from hooks import EvaluationHook, TrackerHook


def main():
    comm.set_up()
    runner = Runner([TrackerHook(), EvaluationHook()])
    runner.train()
    comm.shut_down()


if __name__ == "__main__":
    run(main)
