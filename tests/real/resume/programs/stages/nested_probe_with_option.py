"""With the option, a callback trains a copy of the model at two steps, each time in a new directory."""

import copy

import stages_kit as kit
import transformers

OPTIONS = "--auto-resume"


class Probe(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **kwargs):
        if state.global_step in (3, 7):
            name = f"probe{state.global_step}"
            rows = kit.create_rows(seed=1)
            kit.train(name, kit.create_trainer(name, rows, copy.deepcopy(model), max_steps=3, save_total_limit=1))


kit.train("main", kit.create_trainer(callbacks=[Probe()], save_total_limit=1))
