"""The bound on what a roll call remembers."""

from unittest import TestCase

from flodl_tw.core.run.roll_call import MAX_CLEARED, RollCaller


def clear(caller, *hosts):
    for host in hosts:
        caller.check(host)
    caller.start([], {}, is_last=False)
    caller.collect()


class RollCallerTests(TestCase):
    def test_late_hosts_beyond_the_bound_need_another_roll_call(self):
        caller = RollCaller()
        clear(caller, *map(str, range(MAX_CLEARED)))
        clear(caller, "last")
        self.assertTrue(caller.check("0"))
        clear(caller, "new")
        self.assertEqual((caller.check("0"), caller.check("new")), (False, True))
        clear(caller)
        self.assertTrue(caller.check("0"))
