import functools

import torch.distributed as dist


def set_up():
    dist.init_process_group("gloo")


def shut_down():
    dist.barrier()
    dist.destroy_process_group()


def share(value):
    box = [value]
    dist.broadcast_object_list(box)
    return box[0]


def leader_only(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args) if dist.get_rank() == 0 else None

    return wrapper
