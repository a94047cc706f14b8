"""The description of hosts whose software differs."""

from unittest import TestCase

from flodl_tw.core.diagnosis.software import describe_differences


class DifferenceTests(TestCase):
    def test_rarest_value_is_listed_first(self):
        hosts = {"a": {"torch": "2.6.0"}, "b": {"torch": "2.6.0"}, "c": {"torch": "2.7.0"}}
        self.assertEqual(describe_differences(hosts), {"torch": "torch version (2.7.0 on 'c'; 2.6.0 on 'a', 'b')"})
