"""Inferring which rank should set a store key."""

from __future__ import annotations

import unittest

from flodl_tw.core.store.key_owners import find_key_owner


class KeyOwnerTests(unittest.TestCase):
    def test_process_group_keys_identify_a_rank(self) -> None:
        for key, index in (
            ("/default_pg/0//cpu//0/2", "rank 2"),
            ("/default_pg/0//1//cpu//0/1", "rank 1 of group 1"),
            ("/default_pg/0//cuda//0", "rank 0"),
            ("/default_pg/0//cuda//7", "rank 0"),
            ("/default_pg/0//cuda//3:5", "rank 3"),
            ("/default_pg/0//dp_0//cuda//0", "rank 0 of group dp_0"),
        ):
            late = find_key_owner(key)
            self.assertEqual(None if late is None else late.text, index, key)

    def test_other_keys_have_no_owner(self) -> None:
        for key in (
            "",
            "init/",
            "/my/key",
            "/default_pg/0//cpu//0/",
            "/default_pg/0//cpu//0/2/x",
            "/default_pg/0//cpu",
        ):
            self.assertIsNone(find_key_owner(key), key)
