"""Gives real values to tensors on the simulated device, whose memory is host memory, by running the CPU's kernels."""

import ctypes

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

WITHOUT_KERNEL = ("empty", "resize", "set_", "_local_scalar_dense", "record_stream", "is_pinned", "_pin_memory")
"""Prefixes of the operators that only manage or read memory, which the device can do itself."""


def needs_kernel(operator):
    is_view = operator.is_view or torch.Tag.inplace_view in operator.tags
    return operator.namespace == "aten" and not is_view and not operator.__name__.startswith(WITHOUT_KERNEL)


def get_gpu(value):
    """Return the CUDA device of a tensor or of a ``device`` argument, or None."""
    device = value.device if isinstance(value, torch.Tensor) else value
    return device if isinstance(device, torch.device) and device.type == "cuda" else None


def view_on_cpu(value):
    """Return the CPU's equivalent of an argument. A tensor shares its memory with the original."""
    if get_gpu(value) is None:
        return value
    if isinstance(value, torch.device):
        return torch.device("cpu")
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype)
    storage = value.untyped_storage()
    memory = (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
    flat = torch.frombuffer(memory, dtype=value.dtype)
    return flat.as_strided(value.shape, value.stride(), value.storage_offset())


def copy_to(device, tensor):
    copy = torch.empty_like(tensor, device=device)
    view_on_cpu(copy).copy_(tensor)
    return copy


class CpuKernels(TorchDispatchMode):
    """Inside this context, operators on CUDA tensors compute. They draw random numbers from the CPU's generator."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        gpus = [gpu for value in tree_leaves((args, kwargs)) if (gpu := get_gpu(value))]
        if not gpus or not needs_kernel(operator):
            return operator(*args, **kwargs)
        # A real kernel would be queued behind the collectives that write its inputs.
        torch.cuda.synchronize()
        result = operator(*tree_map(view_on_cpu, args), **tree_map(view_on_cpu, kwargs))
        if result is None:
            return None
        if operator._schema.is_mutable:
            return kwargs.get("out", args[0])
        device = kwargs.get("device") or gpus[0]
        return tree_map_only(torch.Tensor, lambda tensor: copy_to(device, tensor), result)
