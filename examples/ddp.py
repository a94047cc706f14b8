"""A small DDP training script that saves on SIGTERM or Ctrl-C, and resumes after a stop or a failure.

It extends ddp_minimal.py with a resumable DataLoader, and exits early if a dead peer blocks it during a stop.
That exit does not apply at the barrier after the save. To resume in a later job, pass ``--checkpoint DIR``.

usage: flodl-tw run -n 4 --hosts 2 --max-restarts 2 -- python examples/ddp.py [--die-at STEP] [--checkpoint DIR]
       torchrun --standalone --nproc-per-node 4 examples/ddp.py
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset
from torch.utils.data.distributed import DistributedSampler

EPOCHS = 5
SAVE_EVERY = 20
"""Steps between checkpoints."""
STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}
STOPPED = 128 + signal.SIGTERM
"""The exit status after either signal. Status 0 would mean that training has finished."""


class ResumableSampler(DistributedSampler):
    """A sampler that skips the ``used`` samples of the current epoch, even if the world size has changed."""

    used = 0

    def __iter__(self) -> Iterator[int]:
        return islice(super().__iter__(), self.used // self.num_replicas, None)


class StopRequest:
    """Lets all ranks stop after the same step when any of them receives SIGTERM or SIGINT.

    Saving inside a signal handler could capture a half-finished optimizer step.
    """

    def __init__(self, max_step_secs: float) -> None:
        self._is_signaled = False
        # torch 2.1 and 2.6 can deadlock in destroy_process_group() if a gloo thread has the last reference to a tensor.
        self._count = torch.tensor(0)
        self.saving = threading.Event()
        """Suspends the time limit while it is set."""
        # Reading a flag from the GPU would synchronize its stream.
        self._group = None if dist.get_backend() == "gloo" else dist.new_group(backend="gloo")
        # Python handlers do not run during a collective, so a thread enforces the time limit.
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for stop_signal in STOP_SIGNALS:
            signal.signal(stop_signal, self._handle_signal)
        threading.Thread(target=self._watch, args=(reader, max_step_secs), daemon=True).start()

    def _handle_signal(self, number: int, frame: object) -> None:
        self._is_signaled = True

    def _watch(self, reader: int, max_step_secs: float) -> None:
        while STOP_SIGNALS.isdisjoint(os.read(reader, 64)):
            pass
        while self.saving.wait(max_step_secs):
            time.sleep(0.1)
        # The step is probably blocked on a dead peer. Waiting for SIGKILL would only delay the restart.
        os.write(2, b"the step did not finish within --max-step-secs of the signal; exiting without saving\n")
        os._exit(STOPPED)

    def poll(self) -> bool:
        """Return whether to stop. Every rank must call this after the same steps."""
        dist.all_reduce(self._count.fill_(int(self._is_signaled)), group=self._group)
        return bool(self._count)


def protect_worker(worker_id: int) -> None:
    """Keep a DataLoader worker alive if a stop signal reaches every process. Its death would interrupt the save.

    With SIG_IGN, a crashed rank would hang at exit, when multiprocessing terminates and joins its workers.
    """
    rank_pid = os.getppid()

    def exit_with_rank() -> None:
        while signal.sigwaitinfo(STOP_SIGNALS).si_pid != rank_pid and os.getppid() == rank_pid:
            pass
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    threading.Thread(target=exit_with_rank, daemon=True).start()


def select_device() -> torch.device:
    """Select this rank's GPU, or the CPU if there is none."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    return device


def create_dataset() -> TensorDataset:
    """Create a synthetic regression dataset that is identical on every rank."""
    generator = torch.Generator().manual_seed(1)
    points = torch.rand(2048, 2, generator=generator) * 2 - 1
    return TensorDataset(points, torch.sin(3 * points[:, :1]) * points[:, 1:])


def save(state: dict[str, Any], path: Path) -> None:
    """Replace the checkpoint atomically, so that a crash leaves the previous one intact."""
    # A rank of an earlier round may still be writing, so the temporary file must not be shared.
    part = path.with_suffix(f".{uuid.uuid4().hex}.part")
    with part.open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)


def load(path: Path) -> dict[str, Any] | None:
    """Return the last checkpoint, or None. Rank 0 broadcasts it so that all ranks resume from the same state."""
    if dist.get_rank() == 0:
        # Removing an earlier round's unfinished file also makes its writer's rename fail.
        for part in path.parent.glob(f"{path.stem}.*.part"):
            part.unlink(missing_ok=True)
    found = [torch.load(path, "cpu", weights_only=True) if dist.get_rank() == 0 and path.exists() else None]
    dist.broadcast_object_list(found)
    return found[0]


def train(device: torch.device, checkpoint: Path, die_at: int | None, workers: int, max_step_secs: float) -> int:
    """Train until the last epoch, SIGTERM or Ctrl-C, and return the exit status."""
    rank, world_size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)).to(device)
    model = DistributedDataParallel(layers, device_ids=[device.index] if device.type == "cuda" else None)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    data = create_dataset()
    sampler = ResumableSampler(data, seed=2)
    loader = DataLoader(
        data,
        32,
        multiprocessing_context="fork" if workers else None,
        sampler=sampler,
        num_workers=workers,
        worker_init_fn=protect_worker,
        persistent_workers=workers > 0,
    )
    step = first_epoch = 0
    if (saved := load(checkpoint)) is not None:
        layers.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step, first_epoch, sampler.used = saved["step"], saved["epoch"], saved["used"]
        if rank == 0:
            print(f"resuming at step {step}, from {checkpoint}", flush=True)
    stop = StopRequest(max_step_secs)
    for epoch in range(first_epoch, EPOCHS):
        sampler.set_epoch(epoch)
        for points, values in loader:
            if step == die_at and rank == world_size - 1:
                sys.exit(f"rank {rank} exits at step {step} (--die-at)")
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(model(points.to(device)), values.to(device))
            loss.backward()
            optimizer.step()
            step += 1
            sampler.used += len(points) * world_size
            should_stop = stop.poll()
            is_last = epoch == EPOCHS - 1 and sampler.used >= len(data)
            if should_stop or is_last or step % SAVE_EVERY == 0:
                stop.saving.set()
                if rank == 0:
                    state = {"model": layers.state_dict(), "optimizer": optimizer.state_dict()}
                    save({**state, "step": step, "epoch": epoch, "used": sampler.used}, checkpoint)
                dist.barrier()
            if should_stop:
                if rank == 0:
                    print(f"saved step {step} before stopping", flush=True)
                return STOPPED
            stop.saving.clear()
        sampler.used = 0
        if rank == 0:
            with torch.no_grad():
                points, values = (tensor.to(device) for tensor in data.tensors)
                print(f"epoch {epoch}: loss {torch.nn.functional.mse_loss(layers(points), values):.6f}", flush=True)
    return 0


@record
def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--die-at", type=int, metavar="STEP", help="make one rank fail at this step of the first round")
    parser.add_argument("--checkpoint", type=Path, metavar="DIR", help="default: a temporary directory per run")
    parser.add_argument("--workers", type=int, default=0, help="DataLoader workers per rank")
    parser.add_argument("--max-step-secs", type=float, default=2, help="time to finish the current step at a stop")
    arguments = parser.parse_args()
    # Each run has its own ID, so a new run starts from scratch.
    default_directory = Path(tempfile.gettempdir(), f"ddp-{os.environ.get('TORCHELASTIC_RUN_ID')}")
    directory = arguments.checkpoint or default_directory
    directory.mkdir(parents=True, exist_ok=True)
    restart_count = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
    device = select_device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    if dist.get_rank() == 0:
        print(f"round {restart_count}: {dist.get_world_size()} ranks, {dist.get_backend()}, {device.type}", flush=True)
    die_at = None if restart_count else arguments.die_at
    status = train(device, directory / "checkpoint.pt", die_at, arguments.workers, arguments.max_step_secs)
    dist.barrier()  # Wait for rank 0, which evaluates last.
    dist.destroy_process_group()
    if status:
        sys.exit(status)


if __name__ == "__main__":
    main()
