"""The faulty and healthy jobs on which the diagnosis is scored."""

from tests.real.diagnosis import crash_cases, hang_cases, machine_cases, package_cases, public_cases, silent_cases

CASES = (
    *crash_cases.CASES,
    *hang_cases.CASES,
    *silent_cases.CASES,
    *package_cases.CASES,
    *public_cases.CASES,
    *machine_cases.CASES,
)
