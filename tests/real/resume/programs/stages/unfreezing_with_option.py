"""With the option, one training changes only the embeddings, and the next all weights. A restart skips the first."""

import stages_kit as kit

OPTIONS = "--auto-resume"

for name in ("embeddings", "all"):
    if not kit.is_done(name):
        model = kit.create_model()
        model.transformer.h.requires_grad_(name == "all")
        kit.train(name, kit.create_trainer(model=model))
