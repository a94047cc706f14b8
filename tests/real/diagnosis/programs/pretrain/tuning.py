import functools

from . import parallel


@functools.cache
def choose_tile(rows, group):
    return min(parallel.collect(rows, group))
