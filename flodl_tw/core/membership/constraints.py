"""Compatibility constraints: values that all members of a world must share."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Generic, TypeVar

from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.wire.messages import SIGNATURE_BYTES, Hello
from flodl_tw.core.wire.negotiation import NO_OPTIONS, JoinOptions
from flodl_tw.core.wire.refusals import RefusalCode, short_id

T_co = TypeVar("T_co", covariant=True)
NO_DATASET_SIG: Final = bytes(SIGNATURE_BYTES)
"""The signature that a host sends without ``--dataset-sig``."""
_NVIDIA = re.compile(r"(cu|sm)[0-9]")
_AMD = re.compile(r"(rocm|gfx)[0-9]")


@dataclass(frozen=True, slots=True)
class Offer:
    """A join request: a hello and details of its connection. ``dialed`` is the address that the host connected to."""

    hello: Hello
    version: int
    address: str
    dialed: str = ""
    tls: bool = False
    options: JoinOptions = NO_OPTIONS


@lru_cache(maxsize=8)
def gpu_vendor(libtorch: str) -> str | None:
    """Infer the GPU vendor from the last path component of a libtorch label."""
    last = libtorch.rsplit("/", 1)[-1]
    if _NVIDIA.match(last):
        return "NVIDIA"
    return "AMD" if _AMD.match(last) else None


@dataclass(frozen=True, slots=True)
class Constraint(Generic[T_co]):
    """A value that all members must share. An offer whose value is None always passes.

    The hint for a mismatch may contain the placeholders ``{host}`` and ``{expected}``.
    """

    name: str
    code: RefusalCode
    get_value: Callable[[Offer], T_co | None]
    hint: str
    nccl_only: bool = False


def _major_minor(offer: Offer) -> tuple[int, int] | None:
    nccl = offer.hello.nccl_version
    return None if nccl is None else nccl[:2]


def quote_value(value: object) -> str:
    """Format a value for a refusal message, shortening signatures and IDs."""
    match value:
        case bytes():
            return short_id(value.hex())
        case str():
            return repr(short_id(value))
        case tuple():
            return ".".join(map(str, value))
    return str(value)


def format_unquoted(value: object) -> str:
    """Return ``quote_value`` without quotes, for tables and JSON."""
    return short_id(value) if isinstance(value, str) else quote_value(value)


def format_setter_hint(host: str) -> str:
    """Return a hint that ``host``, the member that set the expected value, may itself be misconfigured."""
    return f"; if {quote_name(host)} has the wrong value, stop its agent and reconnect"


VERSION_CONSTRAINT = Constraint(
    "protocol version",
    RefusalCode.VERSION_MISMATCH,
    lambda offer: offer.version,
    "ranks of different flodl releases cannot train together: install one release on every host",
)
DATASET_CONSTRAINT = Constraint(
    "dataset signature",
    RefusalCode.DATASET_MISMATCH,
    lambda offer: offer.hello.dataset_sig,
    "pass the same flodl-tw join --dataset-sig on every host (the default is all zeros); "
    "if a host's data differs, rebuild or refetch it",
)
VENDOR_CONSTRAINT = Constraint(
    "GPU vendor",
    RefusalCode.VENDOR_MISMATCH,
    lambda offer: gpu_vendor(offer.hello.libtorch),
    "NCCL and RCCL cannot form one communicator: use hosts of one vendor "
    "or, if you run flodl-tw controller, give the controller --backend cpu",
    nccl_only=True,
)
RUN_ID_CONSTRAINT = Constraint(
    "run id",
    RefusalCode.RUN_MISMATCH,
    lambda offer: offer.hello.run_id,
    "use the same run ID on every host "
    "(flodl-tw join --run-id; torchrun: --rdzv-id; flodl: rerun fdl join to get the latest published code)",
)
NCCL_CONSTRAINT = Constraint(
    "NCCL version",
    RefusalCode.NCCL_MISMATCH,
    _major_minor,
    "install libtorch with NCCL {expected} on {host}: different minor versions cannot connect",
    nccl_only=True,
)
MODEL_CONSTRAINT = Constraint(
    "model signature",
    RefusalCode.MODEL_MISMATCH,
    lambda offer: offer.hello.model_sig,
    "parameters differ in name, shape or type: rebuild the program from the same source on every host",
)
CONSTRAINTS: Final[tuple[Constraint[object], ...]] = (
    VERSION_CONSTRAINT,
    DATASET_CONSTRAINT,
    VENDOR_CONSTRAINT,
    RUN_ID_CONSTRAINT,
    NCCL_CONSTRAINT,
    MODEL_CONSTRAINT,
)
CONSTRAINTS_BY_CODE: Final = {constraint.code.value: constraint for constraint in CONSTRAINTS}
