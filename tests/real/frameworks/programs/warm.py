"""Resumes from the same checkpoint in every round, and prints the weights. The first round then fails on request.

usage: warm.py trainer|lightning [DIRECTORY]
"""

import hashlib
import json
import logging
import os
import random
import sys
import time

FRAMEWORKS = (
    "accelerate",
    "lightning",
    "torchvision",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.trainer",
)
report = {"rank": int(os.environ["RANK"]), "preloaded": [name for name in FRAMEWORKS if name in sys.modules]}


def train_trainer(steps, *, resumes):
    import torch
    import transformers

    report.setdefault("after_import", [random.random()])
    arguments = transformers.TrainingArguments(
        "output", use_cpu=True, ddp_backend="gloo", max_steps=steps, disable_tqdm=True
    )
    transformers.set_seed(0)
    config = transformers.GPT2Config(vocab_size=32, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (256, 8))]
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train("output/checkpoint-2" if resumes else None)
    torch.distributed.barrier()
    return model


def train_lightning(steps, *, resumes):
    logging.basicConfig()
    import lightning
    import torch
    import torchmetrics

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(8, 8))

        def training_step(self, batch):
            return self.layers(batch + random.random()).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    ranks = [module.rank_zero_only.rank for module in (lightning.pytorch.utilities, torchmetrics.utilities.prints)]
    report.setdefault("after_import", [random.random(), *ranks])
    loggers = map(logging.getLogger, ("lightning.fabric", "lightning.pytorch"))
    report["loggers"] = [(logger.propagate, len(logger.handlers)) for logger in loggers]
    lightning.seed_everything(0)
    model, loader = Model(), torch.utils.data.DataLoader(torch.randn(4, 8), shuffle=True)
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu", devices=devices, num_nodes=2 // devices, strategy="ddp", max_steps=steps, barebones=True
    )
    trainer.fit(model, loader, ckpt_path="2.ckpt" if resumes else None)
    trainer.save_checkpoint(f"{steps}.ckpt")
    return model


train = {"trainer": train_trainer, "lightning": train_lightning}[sys.argv[1]]
os.chdir(sys.argv[2] if sys.argv[2:] else ".")
is_first_round = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
os.environ.update(TRITON_CACHE_DIR=f"triton-{report['rank']}", WANDB_RUN_ID=str(os.getpid()))
random.seed(0)
if is_first_round:
    train(2, resumes=False)
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in train(6, resumes=True).parameters())
print(json.dumps(report | {"weights": hashlib.sha256(weights).hexdigest()}), flush=True)
while is_first_round and not os.path.exists("fail"):
    time.sleep(0.05)
if is_first_round:
    raise RuntimeError("injected fault")
sys.modules["torch.distributed"].destroy_process_group()
