"""Resumes a tiny model of each class in transformers' table of conversions, in one rank of ``--auto-resume``.

It prints a JSON object with the class names for each outcome. Arguments select single classes. MODES lists the ways
in which the model is created: ``pretrained``, ``new`` and ``compiled``.
"""

import contextlib
import copy
import gc
import io
import json
import os
import re
import resource
import shutil
import sys
import tempfile
import warnings

import torch
import transformers
from transformers.models.auto import modeling_auto

MAX_PARAMETERS = 15e6
MAX_LAYERS = 4
MAX_BYTES = 8 << 30
TASKS = ("_FOR_IMAGE_TEXT_TO_TEXT", "_FOR_CAUSAL_LM", "_FOR_SEQ_TO_SEQ_CAUSAL_LM", "_FOR_OBJECT_DETECTION", "")
# The first pattern that matches a setting gives its maximum.
COUNTS = {
    "token_(id|index)|_idx$": 1,
    "vocab|position|codebook_size": 64,
    "experts$": 12,
    "intermediate|ffn|feedforward": 24,
}
WIDTHS = {
    "heads$": 2,
    "head_dim": 16,
    "^depths$": 1,
    "^(?!.*layers).*(hidden|dim|d_model|rank|embed|width|channels)": 32,
}


def list_classes():
    tables = [getattr(modeling_auto, f"MODEL{task}_MAPPING_NAMES") for task in TASKS]
    if transformers.__version__.startswith("4."):
        keys = [
            key for key in tables[0] if any(name in key.replace("_", "") for name in transformers.modeling_utils.VLMS)
        ]
    else:
        from transformers.conversion_mapping import _build_checkpoint_conversion_mapping

        keys = _build_checkpoint_conversion_mapping()
    for key in keys:
        # A key is either a class or a model type.
        name = next((table[key] for table in tables if key in table), key)
        yield name if isinstance(name, str) else name[0]


def shrink(config, limits, max_layers):
    values = vars(config)
    for name in list(values):
        value = values[name]
        limit = next((limit for pattern, limit in limits.items() if re.search(pattern, name)), None)
        is_sizes = re.search("hidden_sizes|channels|intermediate|heads|depths", name) and isinstance(
            value, list | tuple
        )
        if isinstance(value, transformers.PretrainedConfig):
            shrink(value, limits, max_layers)
        elif type(value) is int and re.fullmatch("num_hidden_layers|depth|num_layers|(en|de)coder_layers", name):
            values[name] = min(value, max_layers)
            for other, items in values.items():
                if isinstance(items, list) and len(items) == value:
                    values[other] = items[:max_layers]
        elif limit and type(value) is int:
            values[name] = min(value, limit)
        elif limit and is_sizes:
            values[name] = [min(each, limit) if type(each) is int else each for each in value]


def build(name, directory):
    """Return a small model that has been saved in ``directory``, or None. Some need their depth or their width."""
    for limits, max_layers in ((COUNTS | WIDTHS, MAX_LAYERS), (COUNTS | WIDTHS, sys.maxsize), (COUNTS, MAX_LAYERS)):
        with contextlib.suppress(Exception):
            kind = getattr(transformers, name)
            config = kind.config_class()
            shrink(config, limits, max_layers)
            with torch.device("meta"):
                size = kind(copy.deepcopy(config)).num_parameters()
            if size < MAX_PARAMETERS:
                model = kind(config)
                model.save_pretrained(directory)
                return model
    return None


class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **kwargs):
        """Avoid the forward pass, whose inputs depend on the architecture."""
        trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
        return sum((parameter.float() - inputs["x"].mean()).square().sum() for parameter in trained)


def create_trainer(original, directory, mode, seed):
    """Return a Trainer for a copy with random parameters and buffers. Most of the parameters are frozen."""
    model = copy.deepcopy(original)
    torch.manual_seed(seed)
    for name, value in model.state_dict().items():
        if value.is_floating_point() and name not in (model._keys_to_ignore_on_save or ()):
            value.uniform_(0.1, 1)
    for index, parameter in enumerate(model.parameters()):
        parameter.requires_grad_(index % 3 == 0 and parameter.is_floating_point())
    if mode == "compiled":
        model = torch.compile(model, backend="eager")
    options = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "remove_unused_columns": False}
    arguments = transformers.TrainingArguments(directory, max_steps=2, save_steps=1, learning_rate=0.01, **options)
    return Trainer(model, arguments, train_dataset=[{"x": torch.tensor([row / 99])} for row in range(99)])


def has_weights(trainer, expected):
    return all(torch.equal(value, expected[name]) for name, value in trainer.model.state_dict().items())


def resume(model, directory, mode):
    """Return the outcome for one model."""
    try:
        if mode != "new":
            model = type(model).from_pretrained(f"{directory}/base", config=model.config)
        undisturbed = create_trainer(model, f"{directory}/{mode}", mode, seed=0)
        undisturbed.train()
        plain = create_trainer(model, f"{directory}/plain", mode, seed=1)
        plain._load_from_checkpoint(f"{directory}/{mode}/checkpoint-2")
    except Exception:
        return "fails in transformers"
    expected = undisturbed.model.state_dict()
    # A second training in the same directory would turn the option off.
    moved = shutil.move(f"{directory}/{mode}", f"{directory}/{mode}-moved")
    shutil.rmtree(f"{moved}/checkpoint-2")
    resumed = create_trainer(model, moved, mode, seed=2)
    try:
        resumed.train()
    except Exception as error:
        print(type(model).__name__, mode, repr(error), file=sys.__stderr__)
        return "refused"
    if not has_weights(resumed, expected):
        return "wrong"
    return "needs nothing" if has_weights(plain, expected) else "restored"


def main():
    # A configuration that is still huge must not exhaust the machine.
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_BYTES, MAX_BYTES))
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    # Trainer's collections would take most of the time.
    gc.collect = lambda *_: 0
    # One rank needs no process group.
    del os.environ["LOCAL_RANK"]
    outcomes = {mode: {} for mode in os.environ["MODES"].split()}
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        for name in sys.argv[1:] or dict.fromkeys(list_classes()):
            with tempfile.TemporaryDirectory() as directory:
                model = build(name, f"{directory}/base")
                for mode, names in outcomes.items():
                    outcome = "not built" if model is None else resume(model, directory, mode)
                    names.setdefault(outcome, []).append(name)
    print(json.dumps(outcomes))


main()
