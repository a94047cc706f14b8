"""The public name of a job's program never comes from its arguments."""

import unittest

from flodl_tw.launch.registration import find_script_name


class ScriptNameTests(unittest.TestCase):
    def test_names(self):
        for line, name in {
            "python -mtrain --api-key X": "train",
            "python -uWignore --check-hash-based-pycs never src/train.py X": "train.py",
            "python -Xpycache_prefix=abc train.py X": "train.py",
            "python -cpass X": "python",
            "/bin/python3 - X": "python3",
            "sh -c X": "sh",
        }.items():
            self.assertEqual(find_script_name(line.split()), name)
