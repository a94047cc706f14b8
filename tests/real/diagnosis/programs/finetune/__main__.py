import torch
from harness import STEPS, run
from transformers import TrainingArguments

from finetune.data import create_rows
from finetune.model import Tagger
from finetune.trainer import Schedule, TaggingTrainer


def main():
    arguments = TrainingArguments(
        "output", use_cpu=True, ddp_backend="gloo", max_steps=STEPS, report_to="none", save_strategy="no"
    )
    rows = create_rows(1000)
    trainer = TaggingTrainer(Tagger(), arguments, train_dataset=rows, eval_dataset=rows[:32], callbacks=[Schedule()])
    trainer.train()
    torch.distributed.destroy_process_group()


run(main)
