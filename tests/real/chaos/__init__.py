"""Seeded jobs with real processes and injected faults. See ``python -m tests.real.chaos --help``."""
