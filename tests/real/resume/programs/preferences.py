"""TRL's DPO on a tiny model, with the files and the faults of ``unaware.py``. CASE's ``arguments`` go to DPOConfig."""

import os
import sys
from pathlib import Path

import datasets
import tokenizers
import torch
import transformers
import trl

sys.path.append(os.path.dirname(__file__))
import unaware
from unaware import CASE, FEATURES

words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(number): number for number in range(32)}, "0"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
names = ["input_ids", "attention_mask"]
special = {"pad_token": "0", "eos_token": "1", "bos_token": "2"}
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, model_input_names=names, **special)

transformers.set_seed(0)
transformers.LlamaForCausalLM(transformers.LlamaConfig(**unaware.SIZE)).save_pretrained("base")
texts = [[f"{first} {second} " for first, second in row] for row in torch.randint(3, 32, (10, 3, 2)).tolist()]
rows = [dict(zip(("prompt", "chosen", "rejected"), row, strict=True)) for row in texts]

values = {"use_cpu": True, "bf16": False, "report_to": "none", "disable_tqdm": True, "learning_rate": 0.01}
values |= {"per_device_train_batch_size": 2, "max_steps": 12, "save_steps": 3, **CASE.get("arguments", {})}
model = transformers.AutoModelForCausalLM.from_pretrained("base")
common = {"processing_class": tokenizer, "callbacks": [unaware.Observer(0)]}
if "grpo" in FEATURES:
    arguments = trl.GRPOConfig("out", num_generations=2, max_completion_length=4, **values)
    prompts = datasets.Dataset.from_list([{"prompt": row["prompt"]} for row in rows[:5]])

    def reward(completions, **kwargs):
        return [float(sum(map(ord, each)) % 7) for each in completions]

    trainer = trl.GRPOTrainer(model, reward, arguments, train_dataset=prompts, **common)
else:
    reference = None if "no-reference" in FEATURES else transformers.AutoModelForCausalLM.from_pretrained("base")
    arguments = trl.DPOConfig("out", **values)
    trainer = trl.DPOTrainer(model, reference, arguments, train_dataset=datasets.Dataset.from_list(rows), **common)

trainer.train(unaware.choose_checkpoint("out"))
Path("model-0").write_text(unaware.compute_digest(trainer))
