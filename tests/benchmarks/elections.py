"""Needless elections under three election timeouts: ``python -m tests.benchmarks.elections CONDITION``.

The three clusters run at the same time, so whatever disturbs the machine disturbs all of them. No node is broken.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import uvloop

from tests.benchmarks import callers

TIMEOUTS_S = ((0.6, 0.1), (0.3, 0.05), (0.15, 0.03))
"""The shortest election timeout, and the heartbeat's period. The longest timeout is twice the shortest."""
CONDITIONS = ("healthy", "flooded", "busy-loops", "slow-links", "released-leader")
BATCH = json.dumps([{"cmd": "set", "key": f"k{number}", "val": "v" * 100} for number in range(1000)]).encode()


def start(stack, options, number):
    least_s, heartbeat_s = TIMEOUTS_S[number]
    config = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "dkv.toml"
    config.write_text(
        f"[raft_options]\nheartbeat_s = {heartbeat_s}\nelection_timeout_min_s = {least_s}\n"
        f"election_timeout_max_s = {2 * least_s}\n"
    )
    command = callers.node_command(options.build, "--config", str(config))
    if options.condition == "released-leader":
        released = callers.node_command(options.released)
        script = f'case "$*" in *"--id n1"*|*--id=n1*) exec {released} "$@";; *) exec {command} "$@";; esac'
        command = shlex.join(["sh", "-c", script, "node"])
    cluster = stack.enter_context(callers.three_nodes("--node-command", command, "--port-offset", str(200 * number)))
    if options.condition == "slow-links":
        cluster.run("slow", "all", "50ms")
    return min(cluster.nodes(), key=lambda node: node["name"])["rest"]


async def count(address, options):
    """The terms that began, less those in which the released node was given its leadership back."""
    until, url, transfers = time.monotonic() + options.seconds, f"http://{address}", callers.Tally()
    first = callers.metric(address, "dkv_raft_term")
    async with callers.plain_session() as session:

        async def write(number):
            is_checked = options.condition == "released-leader" and number % 30 == 0
            if is_checked and not await asyncio.to_thread(callers.metric, address, "dkv_server_is_leader"):
                await transfers.time(callers.ask(session, f"{url}/leader", b'{"target": "n1"}'), 0)
            await callers.ask(session, url, b'{"cmd": "set", "key": "k", "val": "v"}')

        if options.condition == "flooded":
            await callers.constantly(lambda _: callers.ask(session, url, BATCH), 64, until)
        else:
            await callers.steadily(write, 10, lambda: time.monotonic() > until)
    return int(callers.metric(address, "dkv_raft_term") - first) - len(transfers.calls)


async def count_all(addresses, options):
    return await asyncio.gather(*(count(address, options) for address in addresses))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("condition", choices=CONDITIONS)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--build", help=callers.BUILD_HELP)
    parser.add_argument("--released", help="the build of the leader, for released-leader")
    options = parser.parse_args()
    with ExitStack() as stack:
        addresses = [start(stack, options, number) for number in range(len(TIMEOUTS_S))]
        for _ in range(2 if options.condition == "busy-loops" else 0):
            loop = f"import time\nwhile time.time() < {time.time() + options.seconds}: pass"
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", loop])).kill)
        callers.print_header("condition", *(f"{least_s:g} to {2 * least_s:g} s" for least_s, _ in TIMEOUTS_S))
        callers.print_row(options.condition, *uvloop.run(count_all(addresses, options)))


if __name__ == "__main__":
    main()
