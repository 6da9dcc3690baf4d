"""Helpers for starting the testbed's child processes: their command line, environment, and exit with the parent."""

import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
lazy import subprocess

from dkv_harness.runtime import linux

_orphan_killer: subprocess.Popen[bytes] | None = None


def die_with_parent(parent_pid: int) -> Callable[[], None]:
    """Return a ``preexec_fn`` that makes the child get SIGKILL when its parent exits, for whatever reason.

    Linux sends the signal when the *thread* that forked exits, so fork from a thread that lives as long as the process.
    On other systems, the program ``orphans.py`` kills the child. The returned function runs between fork and exec, and
    so imports nothing.
    """
    return _arranging(linux.parent_death_signal() or _orphan_registration(), parent_pid)


def die_with_descendants(parent_pid: int) -> Callable[[], None]:
    """Like ``die_with_parent``, but the child's descendants are killed too, which only ``orphans.py`` can do."""
    return _arranging(_orphan_registration(), parent_pid)


def _arranging(arrange: Callable[[], bool], parent_pid: int) -> Callable[[], None]:
    def in_the_child() -> None:
        if not arrange() or os.getppid() != parent_pid:  # If the parent died first, no signal would ever come.
            os._exit(1)

    return in_the_child


def kill_at_exit(pid: int) -> None:
    """Have a process that is not our child killed when this process ends, in whatever way."""
    os.write(_orphan_pipe(), b"%d\n" % pid)


def _orphan_registration() -> Callable[[], bool]:
    """Return a function that a child calls to register its pid with ``orphans.py``."""
    pipe = _orphan_pipe()
    return lambda: os.write(pipe, b"%d\n" % os.getpid()) > 0


def _orphan_pipe() -> int:
    """Start ``orphans.py`` unless it is running, and return the descriptor of its input."""
    global _orphan_killer
    if _orphan_killer is None or _orphan_killer.poll() is not None:
        program = [sys.executable, "-P", str(Path(__file__).with_name("orphans.py"))]
        _orphan_killer = subprocess.Popen(
            program, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
        )
    assert _orphan_killer.stdin is not None, "the process has no pipe for stdin"
    return _orphan_killer.stdin.fileno()


def module_command(name: str) -> tuple[str, ...]:
    """Return the command line that runs the module ``name`` with the current Python.

    It normally includes ``-P``, so that a package in the working directory cannot shadow ours. ``-P`` is omitted if the
    working directory is dkv's own checkout. There the checkout's modules should be used, whether or not they are
    installed.
    """
    in_checkout = Path(__file__).parents[4].samefile(".")
    return (sys.executable, *(() if in_checkout else ("-P",)), "-m", name)


def without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without ``DKV_*`` variables, which the user set for a client or for another cluster."""
    return {name: value for name, value in environ.items() if not name.startswith("DKV_")}
