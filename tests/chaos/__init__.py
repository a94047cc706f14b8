"""Seeded jobs with real processes and injected faults. See ``python -m tests.chaos --help``."""
