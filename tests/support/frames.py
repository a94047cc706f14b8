"""Stack frames, written as they are shown."""

from flodl_tw.core.frames import GAP, StackFrame


def parse_path(*texts):
    return tuple(GAP if text == "…" else StackFrame.parse(text) for text in texts)


def format_path(items):
    return tuple(map(str, items))
