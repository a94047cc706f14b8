"""With the option, a branch with a larger batch continues a finished trunk, in two ranks that have their own rows."""

import stages_kit as kit

OPTIONS = "--auto-resume"
RANKS = 2

rows = kit.create_rows(seed=kit.RANK)
if not kit.is_done("trunk"):
    kit.train("trunk", kit.create_trainer("trunk", rows, max_steps=4))
kit.train("branch", kit.create_trainer(rows=rows, gradient_accumulation_steps=2), "trunk/checkpoint-4")
