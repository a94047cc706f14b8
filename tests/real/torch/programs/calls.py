"""Call every store method on a TCPStore and on the store at PORT, and print both sets of results as JSON.

The server and the second client are separate processes, because some calls block while holding the GIL.

usage: calls.py PORT
"""

from __future__ import annotations

import faulthandler
import json
import multiprocessing
import random
import re
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch.distributed as dist

LONG = timedelta(seconds=60)
"""Timeout for calls that succeed."""
SHORT = timedelta(milliseconds=100)
"""Timeout for calls that are expected to time out."""
MAX_SECS = 540
KEY_BYTES = 8 * 1024
VALUE_BYTES = 8 * 1024 * 1024


def connect(port: int, **options: Any) -> Any:
    return dist.TCPStore("127.0.0.1", port, is_master=False, timeout=LONG, **options)


def short(value: object) -> str:
    """Return a repr, abbreviated if it is long."""
    text = repr(value)
    return text if len(text) < 200 else f"{text[:40]}...{text[-40:]} ({len(text)})"


def format_result(call: Callable[[], Any]) -> str:
    """Format a call's result or exception, masking ports and times."""
    try:
        value = call()
    except Exception as error:
        first = str(error).partition("\n")[0].partition("Exception raised from")[0]
        return f"{type(error).__name__}: " + re.sub(r"\d+", "N", first).strip()
    # list_keys is unordered, but multi_get is not.
    return short(sorted(value) if isinstance(value, list) and value and isinstance(value[0], str) else value)


def server(pipe: Any) -> None:
    """Serve a TCPStore until the pipe receives a message."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    pipe.send(store.port)
    pipe.recv()


def second_client(pipe: Any) -> None:
    """Execute the calls that arrive on the pipe."""
    clients: dict[int, Any] = {}
    while (request := pipe.recv()) is not None:
        port, name, arguments = request
        # Let the first client block. The results do not depend on this delay.
        time.sleep(0.05)
        if name == "worker":
            pipe.send(format_result(partial(connect, port, world_size=2)).partition("(")[0])
            continue
        if port not in clients:
            clients[port] = connect(port, wait_for_workers=False)
        pipe.send(format_result(partial(getattr(clients[port], name), *arguments)))


class Scenario:
    def __init__(self, port: int, pipe: Any) -> None:
        self.port = port
        self.results: list[tuple[str, str]] = []
        self.called: set[str] = set()
        self._pipe = pipe
        self._store = connect(port, wait_for_workers=False)

    def call(self, name: str, *arguments: Any) -> None:
        """Record a call, unless this torch version lacks the method."""
        if not hasattr(self._store, name):
            return
        self.called.add(name)
        self.record(f"{name}{short(arguments)}", lambda: getattr(self._store, name)(*arguments))

    def record(self, label: str, call: Callable[[], Any]) -> None:
        self.results.append((label, format_result(call)))

    def both(self, name: str, arguments: tuple[Any, ...], other: str, others: tuple[Any, ...]) -> None:
        """Record a call that may block until the second client's call."""
        if not (hasattr(self._store, name) and hasattr(self._store, other)):
            return
        self._pipe.send((self.port, other, others))
        self.call(name, *arguments)
        self.results.append((f"second client: {other}{short(others)}", self._pipe.recv()))

    def closed(self, name: str, *arguments: Any) -> None:
        """Record a call that makes the store disconnect a new client."""

        def call() -> Any:
            client = connect(self.port, wait_for_workers=False)
            getattr(client, name)(*arguments)
            return client.check(["text"])

        self.results.append((f"{name}{short(arguments)} of a new client", format_result(call).partition(":")[0]))

    def all(self) -> None:
        self.values()
        self.waits()
        self.queues()
        self.objects()
        self.at_random()
        self.limits()
        self.call("num_keys")
        self.call("list_keys")

    def values(self) -> None:
        for key, value in (("text", "one"), ("empty", ""), ("bytes", b"\xff\0\r\n"), ("", "no name"), ("/", "/")):
            self.call("set", key, value)
            self.call("get", key)
        for amount in (1, 41, -50, 0, (1 << 63) - 1, 100):
            self.call("add", "count", amount)
        self.call("get", "count")
        self.call("set", "blanks", " 12x")
        self.call("add", "blanks", 1)
        for expected, desired in (("", "first"), ("", "second"), ("first", "third"), ("none", "fourth")):
            self.call("compare_set", "swapped", expected, desired)
        self.call("compare_set", "absent", "something", "new")
        self.call("check", ["absent"])
        self.call("check", [])
        self.call("check", ["text", "empty"])
        self.call("check", ["text", "absent"])
        self.call("multi_set", ["m1", "m2", "m1"], ["1", "2", "3"])
        self.call("multi_set", ["m1"], ["1", "2"])
        self.call("multi_get", ["m2", "text", "m2", "empty"])
        self.call("multi_get", [])
        for more in ("a", "", "bc"):
            self.call("append", "grown", more)
            self.call("get", "grown")
        self.call("append", "text", " more")
        self.call("get", "text")
        self.call("delete_key", "text")
        self.call("delete_key", "text")
        self.call("check", ["text"])
        self.call("num_keys")
        self.call("list_keys")
        self.call("has_extended_api")

    def waits(self) -> None:
        self.call("wait", ["empty", "bytes"])
        self.call("wait", [])
        self.call("wait", ["never"], SHORT)
        self.call("wait", ["empty", "never"], SHORT)
        self.call("get", "empty")
        self.both("get", ("late",), "set", ("late", "now"))
        self.both("wait", (["late", "later"],), "add", ("later", 1))
        self.both("wait", (["swapped late"], LONG), "compare_set", ("swapped late", "", "x"))
        self.both("multi_get", (["late", "several"],), "multi_set", (["some", "several"], ["1", "2"]))
        self.both("get", ("grown late",), "append", ("grown late", "x"))
        self.both("barrier", ("all here", 2), "barrier", ("all here", 2))
        self.call("barrier", "alone", 1)
        self.call("barrier", "incomplete", 2, SHORT)
        self._pipe.send((self.port, "worker", ()))
        self.record("a world of two clients", lambda: connect(self.port, world_size=2).check(["text"]))
        self.results.append(("the second client", self._pipe.recv()))
        self.call("set_timeout", SHORT)
        self.call("get", "never")
        self.call("set_timeout", LONG)
        self.call("num_keys")

    def queues(self) -> None:
        self.call("queue_len", "q")
        self.call("queue_pop", "q", False)
        for item in ("1", "", "2"):
            self.call("queue_push", "q", item)
        self.call("queue_len", "q")
        self.call("check", ["q"])
        self.call("num_keys")
        for _ in range(4):
            self.call("queue_pop", "q", False)
        self.call("check", ["q"])
        self.both("queue_pop", ("late q",), "queue_push", ("late q", "item"))
        self.both("wait", (["waited q"],), "queue_push", ("waited q", "item"))
        self.call("queue_len", "waited q")

    def objects(self) -> None:
        """Exercise PrefixStore and clone."""
        prefixed = dist.PrefixStore("outer", dist.PrefixStore("inner", self._store))
        self.record("a prefixed set", lambda: prefixed.set("key", "value"))
        self.record("a prefixed add", lambda: prefixed.add("sum", 3))
        self.record("a prefixed wait", lambda: prefixed.wait(["key"], LONG))
        self.call("get", "inner/outer/key")
        if hasattr(self._store, "clone"):
            self.called.add("clone")
            self.record("the clone's get", lambda: self._store.clone().get("late"))

    def at_random(self) -> None:
        pick = random.Random(7)
        keys, values = [f"k{number}" for number in range(5)], ["", "x", "yy", "z" * 5000]
        for _ in range(400):
            key, value, other = pick.choice(keys), pick.choice(values), pick.choice(values)
            name, *arguments = pick.choice(
                [
                    ("set", key, value),
                    ("add", f"n{key}", pick.randrange(-9, 9)),
                    ("compare_set", key, value, other),
                    ("append", key, value),
                    ("check", [key, pick.choice(keys)]),
                    ("delete_key", key),
                    ("multi_set", [key, pick.choice(keys)], [value, other]),
                    ("queue_push", f"q{key}", value),
                    ("queue_len", f"q{key}"),
                    ("queue_pop", f"q{key}", False),
                    ("num_keys",),
                    ("list_keys",),
                ]
            )
            self.call(name, *arguments)
        for key in keys:
            self.both("get", (key,), "set", (key, "z")) if pick.random() < 0.5 else self.call("check", [key])

    def limits(self) -> None:
        """Exercise TCPStore's size limits, and one byte more."""
        self.call("set", "k" * (KEY_BYTES - 1), "long key")
        self.call("get", "k" * (KEY_BYTES - 1))
        self.call("set", "long", "v" * VALUE_BYTES)
        self.call("get", "long")
        self.call("delete_key", "long")
        self.closed("add", "empty", 1)
        self.closed("add", "bytes", 1)
        self.closed("set", "k" * KEY_BYTES, "oversized key")
        self.closed("set", "too long", "v" * (VALUE_BYTES + 1))
        self.call("check", ["too long"])


def fork(serve: Callable[[Any], None]) -> Any:
    """Fork before torch starts any threads, and return a pipe to the child."""
    parent, child = multiprocessing.Pipe()
    multiprocessing.get_context("fork").Process(target=serve, args=(child,), daemon=True).start()
    return parent


def main() -> None:
    faulthandler.dump_traceback_later(MAX_SECS, exit=True)
    reference, other = fork(server), fork(second_client)
    for port in (reference.recv(), int(sys.argv[1])):
        scenario = Scenario(port, other)
        scenario.all()
        print(json.dumps({"called": sorted(scenario.called), "results": scenario.results}), flush=True)
    for pipe in (reference, other):
        pipe.send(None)


if __name__ == "__main__":
    main()
