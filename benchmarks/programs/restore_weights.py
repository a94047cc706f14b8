"""Prints the MiB and seconds that one load of a model takes. ``restore.py`` runs it."""

import re
import sys
import tempfile
import time
from importlib import import_module
from pathlib import Path

import transformers

SIZE = {"hidden_size": 512, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 4}


def create_model(name: str, mib: int) -> transformers.PreTrainedModel:
    rows = (mib << 20) // 4 // SIZE["hidden_size"]
    if name == "experts":
        # Each of the 64 experts in each layer has three matrices.
        width = rows // (64 * SIZE["num_hidden_layers"] * 3)
        config = transformers.Qwen3MoeConfig(**SIZE, vocab_size=32, num_experts=64, moe_intermediate_size=width)
        return transformers.Qwen3MoeForCausalLM(config)
    config = transformers.LlavaConfig(vision_config=dict(SIZE), text_config=SIZE | {"vocab_size": rows})
    return transformers.LlavaModel(config)


def read_peak_mib() -> float:
    return int(re.findall(r"VmHWM:\s*([0-9]+)", Path("/proc/self/status").read_text())[0]) / 1024


def main(site: str, name: str, mib: str, method: str) -> None:
    sys.path.append(site)
    restoring = import_module("flodl_resume.restorations.loading")
    transformers.logging.disable_progress_bar()
    model = create_model(name, int(mib)).requires_grad_(False)
    largest = max(model.parameters(), key=lambda parameter: parameter.numel())
    expected = largest.sum()
    with tempfile.TemporaryDirectory() as path:
        model.save_pretrained(path)
        largest.zero_()
        # This resets the peak to the current size.
        Path("/proc/self/clear_refs").write_text("5")
        before = read_peak_mib()
        started = time.perf_counter()
        if method == "from_pretrained":
            model.load_state_dict(type(model).from_pretrained(path).state_dict())
        else:
            restoring.load_renamed(model, path)
        print(read_peak_mib() - before, time.perf_counter() - started)
    if largest.sum() != expected:
        sys.exit("the weights were not restored")


main(*sys.argv[1:])
