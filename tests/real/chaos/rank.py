"""A rank without torch, which records what it does in the file ``records`` of its working directory.

A rank holds a lock in ``alive/`` until it exits, so lost peers and concurrent worlds are detected without a clock.
A world trains until the file ``finish`` exists. SIGUSR1 crashes the rank. See ``plan.Behavior`` for the arguments.
A rank that survives SIGTERM records ``signaled``, and then ``running`` at intervals, which shows its grace period.
The ranks of the nodes that the file ``quick-save`` names save at once.

After an outage has created the file ``outage``, paused ranks may remain beside a later world if they never run again.
Their peers block, as do all ranks while the file ``partition`` names some, but not all, of their nodes.
"""

import fcntl
import math
import os
import signal
import sys
import time

HALTING_SIGNALS = 1 << signal.SIGKILL - 1 | 1 << signal.SIGSTOP - 1
STEP_SECS = 0.1
RUNNING_INTERVAL_SECS = 0.5


def is_locked(path):
    try:
        with open(path) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def read_words(path):
    try:
        with open(path) as file:
            return file.read().split()
    except (FileNotFoundError, ProcessLookupError):
        return []


def is_paused(lock):
    """Return whether an outage has stopped the lock's holder. It may have been killed since."""
    if not os.path.exists("outage"):
        return False
    status = read_words(f"/proc/{read_words(lock)[1]}/status")
    if not status:
        return True
    state, pending = (status[status.index(key) + 1] for key in ("State:", "ShdPnd:"))
    return state in "TZX" or bool(int(pending, 16) & HALTING_SIGNALS)


class Rank:
    def __init__(self, node, on_sigterm, on_peer_loss, save_secs, finish_secs):
        self.node, self.on_sigterm, self.on_peer_loss = node, on_sigterm, on_peer_loss
        self.save_secs, self.finish_secs = float(save_secs), float(finish_secs)
        self.rank, self.size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.world = "{TORCHELASTIC_RUN_ID}.{TORCHELASTIC_RESTART_COUNT}".format_map(os.environ)
        self.locks = [f"alive/{self.world}.{rank}" for rank in range(self.size)]
        self.is_stopping = False
        self.steps = 0
        self._known_locks = None
        self._next_record_at = math.inf

    def record(self, event):
        with open("records", "a") as file:
            file.write(f"{time.time():.3f} {self.node} {self.world} {event} {self.rank} {self.size} {os.getpid()}\n")

    def check_for_later_world(self):
        if self._known_locks and any(entry.path not in self._known_locks for entry in list(os.scandir("alive"))):
            self._known_locks = None
            self.record("late-step")

    def exit(self, event, code):
        self.check_for_later_world()
        self.record(event)
        os._exit(code)

    def broadcast(self, message):
        open(f"{message}.{self.world}", "w").close()

    def has_received(self, message):
        return os.path.exists(f"{message}.{self.world}")

    def sleep(self, secs):
        ends_at = time.monotonic() + secs
        while (now := time.monotonic()) < ends_at:
            if now >= self._next_record_at:
                self._next_record_at = now + RUNNING_INTERVAL_SECS
                self.record("running")
            time.sleep(min(STEP_SECS, ends_at - now))

    def handle_sigterm(self, *_):
        self.record("signaled")
        self._next_record_at = time.monotonic() + RUNNING_INTERVAL_SECS
        self.is_stopping = self.on_sigterm != "ignore"
        if self.on_sigterm == "share":
            self.broadcast("stop")

    def start(self):
        signal.signal(signal.SIGUSR1, lambda *_: self.exit("crashed", 3))
        if self.on_sigterm != "die":
            signal.signal(signal.SIGTERM, self.handle_sigterm)
        lock = f"lock.{os.getpid()}"
        descriptor = os.open(lock, os.O_CREAT | os.O_WRONLY)
        os.write(descriptor, f"{self.node} {os.getpid()}".encode())
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if os.path.exists(self.locks[self.rank]):
            self.record("overlap" if is_locked(self.locks[self.rank]) else "duplicate")
        os.rename(lock, self.locks[self.rank])
        self.record("started")
        others = {entry.path for entry in os.scandir("alive")}.difference(self.locks)
        if any(not is_paused(path) and is_locked(path) for path in others):
            self.record("overlap")
        self._known_locks = others.union(self.locks)

    def can_reach_peers(self):
        far_nodes = read_words("partition")
        sides = {read_words(path)[0] in far_nodes for path in self.locks}
        return len(sides) == 1 and not any(map(is_paused, self.locks))

    def train(self):
        while True:
            self.check_for_later_world()
            # Read the locks first, so that a peer's last broadcast is seen before its exit.
            peers = [is_locked(path) for path in self.locks if os.path.exists(path)]
            if self.has_received("done"):
                time.sleep(self.finish_secs if self.rank == 0 else 0)
                self.exit("finished", 0)
            if self.is_stopping or self.has_received("stop"):
                self.sleep(0 if self.node in read_words("quick-save") else self.save_secs)
                self.exit("saved", 0)
            if not all(peers) and self.on_peer_loss == "raise":
                print("RuntimeError: [gloo] Connection closed by peer", file=sys.stderr, flush=True)
                self.exit("lost-peer", 1)
            if sum(peers) == self.size and self.can_reach_peers():
                self.steps += 1
                if os.path.exists("finish"):
                    self.broadcast("done")
            self.sleep(STEP_SECS)


def main():
    rank = Rank(*sys.argv[1:])
    if os.path.isdir("site"):
        import torch._dynamo  # The stand-in for warm restarts and collectives.

        c10d = torch.distributed.distributed_c10d
        c10d.Group._get_sequence_number_for_group = lambda _: rank.steps
        c10d.init_process_group()
        if os.getpid() != torch.IMPORTED_BY:
            rank.record("forked")
    rank.start()
    rank.train()


if __name__ == "__main__":
    main()
