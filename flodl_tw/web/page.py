"""The dashboard's files. The page is static, and its scripts read the JSON routes."""

from __future__ import annotations

from html import escape
from importlib.resources import files
from pathlib import PurePath
from typing import Final

from flodl_tw.core.sanitize import make_printable

_DIRECTORY: Final = files("flodl_tw.web") / "static"
PAGE: Final = (_DIRECTORY / "index.html").read_bytes()
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'none'; "
    "frame-ancestors 'none'; base-uri 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""Allows only same-origin resources, and forbids scripts to parse strings as HTML."""
PAGE_HEADERS: Final = {
    b"content-security-policy": CONTENT_SECURITY_POLICY.encode(),
    b"x-content-type-options": b"nosniff",
    # The page's URL has the key, which a Referer must not repeat.
    b"referrer-policy": b"strict-origin",
}
_CONTENT_TYPES: Final = {".css": b"text/css", ".js": b"text/javascript", ".svg": b"image/svg+xml"}
STATIC: Final = {
    file.name: (_CONTENT_TYPES[PurePath(file.name).suffix], file.read_bytes())
    for file in _DIRECTORY.iterdir()
    if file.name != "index.html"
}
"""Content type and data by file name, preloaded so that request paths never reach the file system."""


def render_refusal(reason: str) -> bytes:
    """Return the page for a browser that may not read the status."""
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        '<meta name="color-scheme" content="light dark"><title>Key needed · flodl</title></head>'
        "<body><h1>This page needs the key from the dashboard link</h1>"
        "<p>Look for the line with <code>dashboard:</code> in the output of the job's first host, or in the "
        "controller's log. Its link ends in <code>?view=KEY</code>. If you use a tunnel or a proxy, add that part to "
        "this page's address. Each job has its own key.</p>"
        f"<p><small>Refused: {escape(make_printable(reason))}.</small></p></body></html>\n"
    ).encode()
