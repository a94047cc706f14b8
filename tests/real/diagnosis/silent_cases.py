"""Silent phases, of which only those in which every rank stands still may end at --hang-timeout."""

from tests.real.diagnosis.case import HANG, Case
from tests.real.diagnosis.hang_cases import WORKING
from tests.real.diagnosis.services import DEAD, SLOW

PROMPT = r"no progress for ([6-9]|1[0-2]) s \(--hang-timeout\)"


def create_case(name: str, conditions: str, cause: str | None = None, **options) -> Case:
    """Return a case whose healthy phases, of 12 s, are between the two limits."""
    return Case(name, "silent", conditions, 2, 0, cause, steps=20, hang_timeout=6, startup_timeout=20, **options)


HEALTHY = (
    create_case("healthy-silent-evaluation", "evaluate"),
    create_case("healthy-silent-native-call", "native"),
    create_case("healthy-silent-read", "read", disk=SLOW),
    create_case("healthy-silent-upload", "upload", has_server=True),
    create_case("healthy-silent-download", "download", has_server=True, in_ci=True),
    create_case("healthy-silent-child", "child"),
    create_case("healthy-silent-pool", "pool"),
    create_case("healthy-silent-flush", "flush", disk=SLOW),
    create_case("healthy-silent-gpu-evaluation", "gpu-evaluate nccl"),
    create_case("healthy-silent-gpu-native-call", "gpu-native nccl"),
)
HANGS = (
    create_case("silent-lock", "lock", HANG, hints=(PROMPT,)),
    create_case("silent-loader", "stuck-loader workers", HANG, hints=(PROMPT,)),
    create_case("silent-poll", "poll", HANG, hints=(PROMPT,)),
    create_case("silent-pool", "stuck-pool", HANG, hints=(PROMPT,)),
    create_case("silent-gpu-deadlock", "gpu-deadlock nccl workers", HANG, hints=(PROMPT,), may_name_nobody=True),
    create_case("silent-gpu-loader", "stuck-loader nccl workers", HANG, hints=(PROMPT,)),
    create_case("silent-gpu-dead", "gpu-dead nccl workers", HANG, hints=(PROMPT,), may_name_nobody=True, in_ci=True),
    create_case("silent-gpu-dead-gil", "gpu-dead-gil nccl workers", HANG, hints=(PROMPT,), may_name_nobody=True),
)
DELAYED = (create_case("silent-dead-mount", "read", HANG, hints=(WORKING,), disk=DEAD),)
CASES = (*HEALTHY, *HANGS, *DELAYED)
