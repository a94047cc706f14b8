"""The faulty and healthy jobs on which the diagnosis is scored."""

from tests.real.diagnosis import crash_cases, hang_cases, machine_cases

CASES = (*crash_cases.CASES, *hang_cases.CASES, *machine_cases.CASES)
