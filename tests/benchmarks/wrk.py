"""Finds wrk and writes its input, for the benchmarks that need TLS or a generator that can be suspended."""

import shutil
import subprocess
from pathlib import Path

import msgspec
from dkv_harness.bench.traffic import Traffic
from dkv_harness.errors import Refused

SCRIPT = Path(__file__).with_name("wrk.lua")


class Report(msgspec.Struct, frozen=True):
    """What ``wrk.lua`` writes. ``latencies``: (microseconds, how many), with what wrk added by itself."""

    requests: int
    duration_us: int
    cpu_s: float
    connect: int
    read: int
    write: int
    status: int
    timeout: int
    latencies: list[tuple[int, int]]


def find() -> str:
    """The program. Raises Refused."""
    path = shutil.which("wrk")
    if path is None:
        raise Refused("no program wrk on PATH, which makes the load: Debian has it in the package wrk")
    return path


def version() -> str:
    """``wrk 4.1.0``, by its own word."""
    told = subprocess.run([find(), "-v"], capture_output=True, text=True, timeout=10.0, check=False).stdout
    words = told.split()
    return "wrk " + next((word for word in words[1:] if any(letter.isdigit() for letter in word)), "")


def encode(traffic: Traffic, host: str) -> bytes:
    """The file that ``wrk.lua`` reads."""
    requests = [request.encoded(host) for request in traffic.requests]
    parts = [b"%d\n" % len(requests), *(b"%d\n%b\n" % (len(request), request) for request in requests)]
    return b"".join([*parts, *(b"%d\n" % index for index in traffic.order)])
