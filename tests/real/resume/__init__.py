"""``--auto-resume`` with the real Trainer, and with tools that use it. `make frameworks` runs these tests."""
