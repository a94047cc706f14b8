"""The commands of fine-tuning tools that we did not write, and a tiny random model and dataset for them."""

import hashlib
import json
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from tools import tuning_env

STEPS = 60
MODEL = """
import tokenizers, transformers
vocabulary = {word: index for index, word in enumerate(["<e>", *"0123456789"])}
words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<e>"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<e>", pad_token="<e>").save_pretrained("model")
config = transformers.LlamaConfig(
    vocab_size=11, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1,
    attention_dropout=0.1, bos_token_id=0, eos_token_id=0,
)
transformers.set_seed(0)
transformers.LlamaForCausalLM(config).save_pretrained("model")
"""
TRAINER_ARGUMENTS = f"""
--use_cpu true --bf16 false --ddp_backend gloo --max_steps {STEPS} --save_steps 10 --save_total_limit 2
--per_device_train_batch_size 2 --gradient_accumulation_steps 1 --learning_rate 0.01 --logging_steps 1 --report_to none
--disable_tqdm true
"""
AXOLOTL_CONFIG = f"""
base_model: model
datasets:
  - path: chat.jsonl
    type: alpaca
dataset_num_proc: 1
sequence_len: 128
max_steps: {STEPS}
save_steps: 10
save_total_limit: 2
micro_batch_size: 2
gradient_accumulation_steps: 1
learning_rate: 0.01
bf16: false
plugins:
  - axolotl_on_cpu.CpuPlugin
"""
RELORA_CONFIG = """
adapter: lora
lora_r: 2
lora_alpha: 4
lora_dropout: 0.0
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
lora_target_linear: true
optimizer: adamw_torch
relora: true
jagged_restart_steps: 15
jagged_restart_warmup_steps: 1
"""


@dataclass(frozen=True)
class Tool:
    environment: tuning_env.Environment
    module: str
    arguments: str
    preloaded: tuple[str, ...] = ()
    """What a fork server may import for it."""
    model: str = "*.safetensors"
    """The files of the published model, in ``output_dir``."""
    trainer_arguments: str = TRAINER_ARGUMENTS
    environ: dict[str, str] = field(default_factory=dict)

    def list_arguments(self, output_dir):
        return [*self.arguments.split(), *self.trainer_arguments.split(), "--output_dir", output_dir]

    def read_model(self, output_dir):
        return [hashlib.sha256(path.read_bytes()).hexdigest() for path in sorted(output_dir.glob(self.model))]


def create_trl(arguments):
    preloaded = ("trl.trainer.sft_trainer", "peft", "transformers.models.llama.modeling_llama")
    return Tool(
        tuning_env.TRL, "trl.scripts.sft", f"--model_name_or_path model --dataset_name data {arguments}", preloaded
    )


TRL = create_trl("")
TRL_WITH_LORA = create_trl("--use_peft true")
LLAMA_FACTORY = Tool(
    tuning_env.LLAMA_FACTORY,
    "llamafactory.launcher",
    "--stage sft --do_train true --model_name_or_path model --dataset_dir . --dataset cubes --template empty "
    "--overwrite_output_dir true",
)
SWIFT = Tool(
    tuning_env.SWIFT,
    "swift.cli.sft",
    "--model model --model_type llama --template default --dataset chat.jsonl --torch_dtype float32 "
    "--dataloader_num_workers 0 --add_version false --check_model false",
    model=f"checkpoint-{STEPS}/*.safetensors",
)
AXOLOTL = Tool(
    tuning_env.AXOLOTL,
    "axolotl.cli.train",
    "axolotl.yaml",
    trainer_arguments="",
    environ={"AXOLOTL_DO_NOT_TRACK": "1", "ACCELERATE_USE_CPU": "true"},
)


def write_lines(path, rows):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def create_inputs(directory: Path, python, environ):
    """Write the model, and the same data in the format of each tool. ``python`` is the interpreter's command."""
    subprocess.run([*python, "-c", MODEL], cwd=directory, env=environ, check=True, capture_output=True, timeout=600)
    pairs = [(" ".join(str(number)), " ".join(str(number**3))) for number in range(99)]
    write_lines(directory / "data" / "train.jsonl", [{"text": answer} for _, answer in pairs])
    rows = [{"instruction": question, "input": "", "output": answer} for question, answer in pairs]
    write_lines(directory / "chat.jsonl", rows)
    (directory / "dataset_info.json").write_text(json.dumps({"cubes": {"file_name": "chat.jsonl"}}))
    (directory / "axolotl.yaml").write_text(AXOLOTL_CONFIG)
