import functools

from pretrain import parallel


@functools.cache
def choose_tile(rows, group):
    return min(parallel.collect(rows, group))
