"""Reads flodl-tw's own lines from a job's console output."""

import re


def list_own_lines(output):
    """Return flodl-tw's lines without their timestamps and prefixes."""
    return re.findall(r"^(?:[\d-]+ [\d:]+ )?flodl-tw: ([^\r\n]*)", output, re.MULTILINE)


def read_cause(output):
    """Return the cause that ends a failed job's summary, or an empty string."""
    summary = re.split(r"(?m)^job failed after .*\n", "\n".join(list_own_lines(output)))[1:]
    return re.split(r"\n(?! )", summary[-1])[-1] if summary else ""
