"""Sample GPUs and MIG instances."""

from __future__ import annotations

from flodl_tw.agent.gpu.devices import Gpu, Inventory

CUDA = "CUDA_VISIBLE_DEVICES"
H100 = "NVIDIA H100 (80GB, sm_90)"
UUIDS = (
    "GPU-8932f937-d72c-4106-c12f-20bd9faed9f6",
    "GPU-89a10000-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000002-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000003-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000004-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000005-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000006-d72c-4106-c12f-20bd9faed9f6",
    "GPU-0a000007-d72c-4106-c12f-20bd9faed9f6",
)
EIGHT = Inventory("NVIDIA", tuple(Gpu(index, uuid, H100, "sm90") for index, uuid in enumerate(UUIDS)))
MIG_A = "MIG-41b36413-b2d8-5c15-89cf-0f5d0d2a3c6e"
MIG_B = "MIG-GPU-8932f937-d72c-4106-c12f-20bd9faed9f6/1/0"
