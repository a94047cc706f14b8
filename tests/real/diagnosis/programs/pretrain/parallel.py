import torch.distributed as dist


def create_tensor_group():
    """Return this rank's group. Rank 0 has a whole replica, and ranks 1 and 2 share another."""
    return dist.new_subgroups_by_enumeration([[0], [1, 2]])[0]


def add_up(tensor, group=None):
    dist.all_reduce(tensor.detach(), group=group)
    return tensor


def collect(value, group):
    values = [None] * group.size()
    dist.all_gather_object(values, value, group)
    return values
