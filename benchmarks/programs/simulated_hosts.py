"""Join simulated hosts with 8 ranks each to a job, and let their ranks exit with 0 at the end of stdin.

usage: simulated_hosts.py PORT HOSTS TOKEN_FILE RUN_ID

It prints a line once it has started, and joins once it has read a line.
"""

import sys
from pathlib import Path

from twisted.internet.defer import DeferredSemaphore, gatherResults
from twisted.internet.endpoints import clientFromString
from twisted.internet.task import react
from twisted.internet.threads import deferToThread

from flodl_tw.testing import SimulatedHost, make_hello

MAX_JOINING = 256


async def main(reactor, port, count, token_file, run_id):
    token = bytes.fromhex(Path(token_file).read_text())
    hellos = (
        make_hello(f"node-{index:04}", devices=8, run_id=run_id, gpus=(), libtorch="cpu") for index in range(int(count))
    )
    hosts = [SimulatedHost(reactor, hello, token=token, train_secs=None) for hello in hellos]
    endpoint = clientFromString(reactor, f"tcp:127.0.0.1:{port}")
    print("started", flush=True)
    sys.stdin.readline()

    semaphore = DeferredSemaphore(MAX_JOINING)
    await gatherResults([semaphore.run(host.join, endpoint) for host in hosts])
    await deferToThread(sys.stdin.read)

    for host in hosts:
        host.finish()
    await gatherResults([host.when_ended() for host in hosts])


react(main, sys.argv[1:])
