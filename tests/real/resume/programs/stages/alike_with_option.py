"""With the option, a second training differs only in its initial weights, which is a stated limit."""

import stages_kit as kit

OPTIONS = "--auto-resume"
IS_ALIKE = True

for seed, name in enumerate(("first", "second")):
    if not kit.is_done(name):
        kit.train(name, kit.create_trainer(model=kit.create_model(seed)))
