"""With the option, a second training differs from the first only in the rows of a list. A restart skips the first."""

import stages_kit as kit

IS_QUICK = True
OPTIONS = "--auto-resume"

for seed, name in enumerate(("first", "second")):
    if not kit.is_done(name):
        kit.train(name, kit.create_trainer(rows=kit.create_rows(seed=seed)))
