"""Builds HTTP requests and parses responses."""

from __future__ import annotations


def build_request(method: str, path: str, *headers: str, version: str = "1.1") -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/{version}", "Host: ctl:29500", *headers, "", ""]).encode("latin-1")


class HttpResponse:
    """A parsed HTTP response. ``rest`` holds any bytes beyond Content-Length."""

    def __init__(self, data: bytes, bodiless: bool = False) -> None:
        head, _, rest = data.partition(b"\r\n\r\n")
        status, *lines = head.decode("latin-1").split("\r\n")
        self.code = int(status.split(" ")[1])
        pairs = [line.partition(": ") for line in lines]
        self.headers = {name.lower(): value for name, _, value in pairs}
        self.repeated = len(pairs) != len(self.headers)
        self.length = int(self.headers.get("content-length", -1))
        size = 0 if bodiless else self.length
        self.body, self.rest = rest[:size], rest[size:]
