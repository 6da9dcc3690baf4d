"""SIGTERM and SIGHUP end work in order, wherever the loop is when they come."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, os, signal, uvloop
from dkv_harness.runtime import signals

signal.signal(signal.SIGINT, signal.{on_sigint})
signal.signal(signal.SIGHUP, signal.{on_sighup})
signals.ECHO_S = 1000
signals.install()

class Signalled(asyncio.Protocol):
    def data_received(self, data):
        signal.raise_signal(signal.{name})

async def work():
    loop, (reader, writer) = asyncio.get_running_loop(), os.pipe()
    await loop.connect_read_pipe(Signalled, open(reader))
    os.write(writer, b".")
    try:
        await asyncio.sleep({work_s})
        print("went on")
    finally:
        signal.raise_signal(signal.{name})
        await asyncio.sleep(0.01)
        print("cleaned up")

for _ in range(2):
    try:
        signals.run(work(), {loop})
    except KeyboardInterrupt:
        print("interrupted")
"""


def said(name: str, loop: str, on_sigint: str, on_sighup: str = "SIG_DFL", work_s: float = 30.0) -> list[str]:
    program = PROGRAM.format(name=name, loop=loop, on_sigint=on_sigint, on_sighup=on_sighup, work_s=work_s)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "loop", "on_sigint"),
    [
        ("SIGTERM", "uvloop.new_event_loop", "SIG_IGN"),
        ("SIGHUP", "uvloop.new_event_loop", "default_int_handler"),
        ("SIGHUP", "None", "SIG_IGN"),
    ],
)
def test_a_second_signal_does_not_interrupt_the_cleanup_after_the_first_signal(
    name: str, loop: str, on_sigint: str
) -> None:
    assert said(name, loop, on_sigint) == ["cleaned up", "interrupted", "interrupted"]


def test_an_ignored_sighup_does_not_interrupt_the_work() -> None:
    assert said("SIGHUP", "None", "SIG_IGN", on_sighup="SIG_IGN", work_s=0.05) == ["went on", "cleaned up"] * 2
