"""What the benchmarks of users' programs share: a cluster of the testbed, and calls at a steady rate."""

import asyncio
import json
import random
import shlex
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import aiohttp
from dkv_harness.cluster.cluster import Cluster as Testbed
from dkv_harness.cluster.configuration.rundir import RunDir

from dkv.errors import DkvError

BUILD_HELP = "the nodes' build of dkv, a checkout or an unpacked wheel (default: this Python's)"


class Cluster:
    def __init__(self, directory):
        self.directory, self.started = directory, {}
        self.testbed = Testbed(RunDir(directory / "run"), random.Random(), lambda _: None)

    def run(self, *words):
        """Run a command of ``dkv-harness`` on this cluster, and return its JSON."""
        command = [sys.executable, "-m", "dkv_harness", "--dir", str(self.directory / "run"), "-o", "json", *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0 or words[0] == "status", f"{words}: {done.stdout}{done.stderr}"
        return json.loads(done.stdout)

    def credentials(self):
        """The ``ca`` and ``token`` for a client of a cluster with TLS and tokens, and otherwise nothing."""
        secrets = self.directory / "run" / "cluster.secrets"
        if not secrets.exists():
            return {}
        return {"ca": str(secrets / "ca.pem"), "token": (secrets / "root.token").read_text().split()[0]}

    def nodes(self):
        """The nodes as ``status`` shows them, the leader first."""
        nodes = [{**node, "rest": node["url"].partition("://")[2]} for node in self.run("status")["nodes"]]
        return sorted(nodes, key=lambda node: node["role"] != "leader")


def tls_of(credentials):
    return ssl.create_default_context(cafile=credentials["ca"]) if credentials else None


def head_of(line, credentials, body_bytes=0):
    """The head of a request such as ``GET /status``."""
    token = f"Authorization: Bearer {credentials['token']}\r\n" if credentials else ""
    length = f"Content-Length: {body_bytes}\r\n" if body_bytes else ""
    return f"{line} HTTP/1.1\r\nHost: localhost\r\n{token}{length}\r\n".encode()


async def in_groups(calls, size=50):
    """Await the calls, so many at a time, and return their results."""
    results = []
    for first in range(0, len(calls), size):
        results += await asyncio.gather(*(call() for call in calls[first : first + size]))
    return results


def three_nodes(*flags):
    return running(3, "--force", *flags)


@contextmanager
def running(count, *flags):
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder))
        cluster.started = cluster.run("up", str(count), "--detach", *flags)
        try:
            yield cluster
        finally:
            cluster.run("down")


def node_command(build, *flags):
    python = ["env", f"PYTHONPATH={Path(build).resolve()}", sys.executable, "-P"] if build else [sys.executable]
    return shlex.join([*python, "-m", "dkv", "serve", *flags])


def metric(address, name):
    """The sum of a metric's series at one node."""
    with urlopen(f"http://{address}/metrics", timeout=60) as reply:
        lines = reply.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith((f"{name} ", f"{name}{{")))


def memory_mib(pid, field):
    """A process's resident memory: ``VmRSS`` now, or ``VmHWM`` at its peak."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) // 1024


class Refused(Exception):
    """An error reply. Its argument has the code and the outcome."""


async def ask(session, url, body=None):
    """One request of a program that sends no id and repeats nothing."""
    async with session.request("GET" if body is None else "POST", url, data=body) as reply:
        content = await reply.read()
    if reply.status != 200:
        error = json.loads(content) if content.startswith(b"{") else {}
        raise Refused(f"{error.get('code', reply.status)} {error.get('outcome', 'unknown')}")


def plain_session(**connector):
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, **connector), timeout=aiohttp.ClientTimeout(total=15)
    )


class Tally:
    """The times of calls, each from its intended start, and their failures."""

    def __init__(self):
        self.calls, self.failures = [], Counter()
        self.failed_at = []

    async def time(self, call, due):
        try:
            await call
        except Refused as error:
            self.failures[str(error)] += 1
        except DkvError as error:
            self.failures[f"{error.code} {error.outcome}"] += 1
        except (aiohttp.ClientError, OSError) as error:
            self.failures[f"{type(error).__name__} unknown"] += 1
        else:
            self.calls.append((due, time.monotonic() - due))
            return
        self.failed_at.append(due)

    def quantile_ms(self, share):
        times = sorted(took_s for _, took_s in self.calls) or [float("inf")]
        return 1000 * times[min(len(times) - 1, int(share * len(times)))]


async def steadily(call, rate, is_over):
    """Make ``call(number)`` ``rate`` times a second, however long the calls take, for an hour at most."""
    tally, began = Tally(), time.monotonic()
    async with asyncio.TaskGroup() as group:
        for number in range(3600 * rate):
            due = began + number / rate
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            if is_over():
                break
            group.create_task(tally.time(call(number), due))
    return tally


def median_of(runs, name):
    return statistics.median(run[name] for run in runs)


def print_row(*cells):
    print("|", " | ".join(f"{each:,.1f}" if isinstance(each, float) else str(each) for each in cells), "|", flush=True)


def print_header(*names):
    print_row(*names)
    print_row(*["---"] * len(names))
