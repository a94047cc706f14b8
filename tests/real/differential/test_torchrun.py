"""Compares ``launch`` with the oldest and the newest torchrun. The tests run only with DIFFERENTIAL_TESTS=1.

DIFFERENTIAL_SEED and DIFFERENTIAL_CASES choose other cases, and DIFFERENTIAL_ONLY=N repeats one of them.
The oldest torchrun also needs FULL=1.
"""

import os
import tempfile
import unittest
from pathlib import Path

from tests.real.differential.cases import DEFAULT_COUNT, DEFAULT_SEED, generate_cases
from tests.real.differential.differences import ABSENT, DIFFERENCES, find_rules
from tests.real.differential.jobs import Job
from tests.support.full import full_only
from tools.torch_env import NEWEST, OLDEST, python_with


class Comparison:
    version = release = ""

    def setUp(self):
        if os.environ.get("DIFFERENTIAL_TESTS") != "1":
            self.skipTest("set DIFFERENTIAL_TESTS=1 to compare with torchrun")
        self.python = python_with(self.version)
        self.assertIsNotNone(self.python, f"torch {self.version} is not installed; run `make torch-env`")

    def observe(self, case, launcher):
        with tempfile.TemporaryDirectory(prefix="differential-") as directory:
            return Job(case, launcher, str(self.python), Path(directory).resolve()).run()

    def compare(self, case, observed):
        """Yield each unlisted difference, and add the rules that accept the others to ``observed``."""
        expected, actual = self.observe(case, "torchrun"), self.observe(case, "launch")
        for subject, key in sorted(expected.keys() | actual.keys()):
            values = expected.get((subject, key), ABSENT), actual.get((subject, key), ABSENT)
            if values[0] != values[1]:
                observed.update(rules := find_rules(case, key, *values))
                if not rules:
                    yield f"  {subject}, {key}: torchrun has {values[0]!r}, launch has {values[1]!r}"

    def test_differences_are_exactly_those_listed(self):
        seed = os.environ.get("DIFFERENTIAL_SEED") or DEFAULT_SEED
        count = int(os.environ.get("DIFFERENTIAL_CASES") or DEFAULT_COUNT)
        only = os.environ.get("DIFFERENTIAL_ONLY")
        problems, observed = [], set()
        for number, case in enumerate(generate_cases(seed, count, is_oldest=self.release == "oldest")):
            if only and number != int(only):
                continue
            try:
                unlisted = list(self.compare(case, observed))
            except AssertionError as error:
                unlisted = [str(error)]
            if unlisted:
                problems += [f"DIFFERENTIAL_SEED={seed} DIFFERENTIAL_ONLY={number} {case}", *unlisted]
        if (seed, count) == (DEFAULT_SEED, DEFAULT_COUNT) and not only:
            problems += [
                f"never observed: {difference.topic}: {rule.key}, {rule.torchrun!r}, {rule.launch!r}"
                for difference in DIFFERENCES
                for rule in difference.rules
                if rule not in observed and rule.is_only_in in (None, self.release)
            ]
        if problems:
            self.fail(
                "\n".join(
                    ["fix launch, or update tests/real/differential/differences.py and run `make docs`", *problems]
                )
            )


@full_only
class OldestTests(Comparison, unittest.TestCase):
    version, release = OLDEST, "oldest"


class NewestTests(Comparison, unittest.TestCase):
    version, release = NEWEST, "newest"
