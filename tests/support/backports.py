"""Replacements for the parts of the standard library that Python 3.10 lacks."""

import os
import sys
from contextlib import ExitStack, contextmanager

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["chdir", "enter_context", "tomllib"]


@contextmanager
def chdir(path):
    previous = os.getcwd()
    os.chdir(path)
    try:
        yield
    finally:
        os.chdir(previous)


def enter_context(case, manager):
    """Enter a context manager until the test ends, like ``TestCase.enterContext``."""
    stack = ExitStack()
    case.addCleanup(stack.close)
    return stack.enter_context(manager)
