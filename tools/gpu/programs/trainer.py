"""A Trainer script that knows nothing of resuming, with the feature that its argument names.

If STOP_STEP is set, the last rank is killed in the first round, and every step from that one on waits for a stop.
"""

import contextlib
import os
import signal
import sys
import time

import accelerate
import device
import torch
import torch.distributed as dist
import transformers

FEATURE = sys.argv[1]
STOP_STEP = int(os.environ.get("STOP_STEP", "0"))
KILL_STEP = 8
IS_FIRST_ROUND = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
SHARDING = {"version": 2, "transformer_layer_cls_to_wrap": ["LlamaDecoderLayer"]}
ARGUMENTS = {
    "bfloat16": {"bf16": True},
    "float16": {"fp16": True},
    "fused": {"optim": "adamw_torch_fused"},
    "lora": {},
    "fsdp": {"fsdp": "full_shard auto_wrap", "fsdp_config": SHARDING, "use_cpu": False},
}


class Faults(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        print(f"training from step {state.global_step}")

    def on_step_end(self, args, state, control, **kwargs):
        if not STOP_STEP:
            return
        if IS_FIRST_ROUND and device.RANK == 1 and state.global_step == KILL_STEP:
            os.kill(os.getpid(), signal.SIGKILL)
        if state.global_step >= STOP_STEP:
            print("waiting for the stop")
            time.sleep(2)


def create_model():
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    config = transformers.LlamaConfig(vocab_size=64, attention_dropout=0.1, attn_implementation="eager", **sizes)
    model = transformers.LlamaForCausalLM(config)
    if FEATURE != "lora":
        return model

    import peft

    adapter = peft.LoraConfig(r=4, lora_dropout=0.1, target_modules=["q_proj", "v_proj"])
    return peft.get_peft_model(model.to(torch.bfloat16), adapter, autocast_adapter_dtype=False)


def prepare_stand_in():
    """Return the context in which a stand-in trains as a GPU does."""
    if device.KIND == "cpu":
        # Older versions of Trainer ask torch.load for the location cpu:0, which it does not know.
        torch.serialization.register_package(1, lambda _: None, lambda storage, place: storage)
    if device.KIND == "cpu" and FEATURE == "fsdp":
        # accelerate shards only across GPUs.
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
        accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    if not device.IS_SIMULATED:
        return contextlib.nullcontext()

    from simulated_kernels import CpuKernels

    device.simulated_device.enable_data()
    return CpuKernels()


def main():
    context = prepare_stand_in()
    settings = {"use_cpu": device.TYPE == "cpu", "optim": "adamw_torch"} | ARGUMENTS[FEATURE]
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=28,
        save_steps=5,
        learning_rate=1e-3,
        per_device_train_batch_size=4,
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
        **settings,
    )
    transformers.set_seed(0)
    torch.use_deterministic_algorithms(True, warn_only=True)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (96, 16))]
    model = create_model()

    with context:
        trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Faults()])
        if FEATURE == "float16":
            # The scale then keeps overflowing, so its state decides which steps are skipped.
            trainer.accelerator.scaler.set_growth_interval(2)
        trainer.train()
        device.print_weights(trainer.model)
    dist.barrier()
    dist.destroy_process_group()


main()
