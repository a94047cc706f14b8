"""A Trainer script for the simulated device that knows nothing of resuming.

Rank 0 appends each step to ``steps``, and every rank writes a digest of its final weights to ``model-RANK``. If the
file ``fault-STEP`` exists, the last rank removes it after that step, and causes the fault that it names. If the file
``searches`` exists, the script passes its last checkpoint.
"""

import hashlib
import os
import signal
import time
from pathlib import Path

import simulated_device
import torch
import torch.distributed as dist
import transformers
from simulated_kernels import CpuKernels

WIDTH = 40
"""Large enough that the gradients need more than one of the device's chunks."""


def wait_for_data():
    time.sleep(3600)


def stop_launcher():
    os.kill(os.getppid(), signal.SIGTERM)
    # Otherwise, the step of the stop would depend on how quickly the launcher forwards the signal.
    while not signal.getsignal(signal.SIGTERM).received:
        time.sleep(0.01)


FAULTS = {
    "kill": lambda: signal.raise_signal(signal.SIGKILL),
    "hang": wait_for_data,
    "stop-rank": lambda: signal.raise_signal(signal.SIGTERM),
    "stop-launcher": stop_launcher,
}


class Observer(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if args.process_index == 0:
            with open("steps", "a") as file:
                print(state.global_step, file=file)
        path = Path(f"fault-{state.global_step}")
        if args.process_index == args.world_size - 1 and path.exists():
            cause_fault = FAULTS[path.read_text()]
            path.unlink()
            # A kill could end rank 0 before it has recorded this step.
            while Path("steps").read_text().split()[-1] != str(state.global_step):
                time.sleep(0.01)
            cause_fault()


class Denoiser(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(WIDTH, WIDTH))

    def forward(self, inputs):
        error = self.layers(inputs) - inputs
        return {"loss": error.square().mean()}


def main():
    simulated_device.enable_data()
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=12,
        save_steps=5,
        learning_rate=0.01,
        per_device_train_batch_size=2,
        # DDP needs pinned memory to find unused parameters, and the device reports none as pinned.
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
    )
    transformers.set_seed(0)
    data = [{"inputs": row} for row in torch.randn(48, WIDTH)]
    model = Denoiser()
    checkpoint = transformers.trainer_utils.get_last_checkpoint("out") if Path("searches").exists() else None
    with CpuKernels():
        transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Observer()]).train(checkpoint)
        weights = torch.nn.utils.parameters_to_vector(model.parameters())
        assert weights.is_cuda
        assert dist.get_backend() == "nccl"
        # Any two runs that ended in NaN would have the same digest.
        assert weights.isfinite().all()
    digest = hashlib.sha256(repr(weights.tolist()).encode()).hexdigest()
    Path(f"model-{arguments.process_index}").write_text(digest)
    dist.destroy_process_group()


main()
