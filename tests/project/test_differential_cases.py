"""The default cases of the comparison with torchrun, which runs in ``make differential``."""

import unittest

from tests.real.differential.cases import DEFAULT_COUNT, DEFAULT_SEED, DIMENSIONS, generate_cases


class DefaultCaseTests(unittest.TestCase):
    def test_every_value_is_used_with_each_release_that_supports_it(self):
        for is_oldest, unsupported in ((False, set()), (True, {("rendezvous", "default"), ("ranks", "virtual")})):
            cases = generate_cases(DEFAULT_SEED, DEFAULT_COUNT, is_oldest=is_oldest)
            values = {(dimension, value) for dimension, choices in DIMENSIONS.items() for value in choices}
            self.assertEqual(values - {item for case in cases for item in vars(case).items()}, unsupported)
