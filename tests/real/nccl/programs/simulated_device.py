"""Controls for the simulated device, from inside a process that runs with ``tests.real.nccl.library.get_environ``."""

import ctypes

CUDA_ECC = 214
CUDA_ILLEGAL_ADDRESS = 700
CUDA_ASSERT = 710
CUDA_LAUNCH_FAILURE = 719
NCCL_CUDA_ERROR = 1
NCCL_SYSTEM_ERROR = 2
NCCL_INVALID_USAGE = 5
NCCL_REMOTE_ERROR = 6

_library = ctypes.CDLL(None)


def enqueue_kernel(secs):
    """Keep the device busy for ``secs``, without waiting for it."""
    _library.sim_enqueue_kernel(round(1000 * secs))


def set_cuda_error(code):
    """Fail every later copy, event query and synchronization."""
    _library.sim_set_cuda_error(code)


def enqueue_fault(code):
    """Set that error once the device has finished its earlier kernels, as a faulty kernel does."""
    _library.sim_enqueue_fault(code)


def set_nccl_error(code, reason=""):
    """Set the asynchronous error of every communicator in this process, and the text that NCCL gives for it."""
    _library.sim_set_nccl_error(code, reason.encode())


def hang_driver():
    """Block every later event query."""
    _library.sim_hang_driver()


def is_initialized():
    """Return whether this process has initialized CUDA, or was forked from one that had."""
    return bool(_library.sim_is_initialized())


def enable_spinning():
    """Use a whole core while waiting for the device or for a peer, as CUDA and NCCL do."""
    _library.sim_enable_spinning()


def enable_data():
    """Make collectives move data, or fail if they cannot. Every rank must call this before it creates a group."""
    _library.sim_enable_data()
