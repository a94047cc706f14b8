"""One Trainer resumes its own finished training, from which it takes another step."""

import stages_kit as kit

IS_ALIKE = True

trainer = kit.create_trainer()
for name in ("first", "second"):
    if not kit.is_done(name):
        kit.train(name, trainer, kit.find_last())
