"""Sends requests to the supervisor, the parent process of a cluster's nodes.

A request and its reply are one JSON line each, on a unix socket in the run directory.
"""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
lazy import tempfile

from dkv.runtime import linux
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.errors import Refused, Undecided, explained
from dkv_harness.runtime.awake_clock import is_heard

LINE_BYTES_MAX = 1 << 20
"""The longest line that either side reads. The reply to ``state`` for 99 nodes has about 30 KB."""
ANSWER_S = 10.0
"""The timeout for requests that the supervisor answers at once."""


def ask(run_dir: RunDir, verb: str, timeout_s: float = ANSWER_S, **arguments: Any) -> dict[str, Any]:
    """Send a request to the supervisor, and return its reply.

    Raises Refused if the supervisor refuses or does not run, and Undecided if it does not answer.
    """
    try:
        with _connection(run_dir, timeout_s) as stream:
            stream.sendall(json.dumps({"verb": verb, **arguments}).encode() + b"\n")
            if not is_heard(stream, timeout_s):
                raise TimeoutError
            with stream.makefile("rb") as replies:
                line = replies.readline(LINE_BYTES_MAX)
    except TimeoutError as error:
        raise Undecided(f"the supervisor of {run_dir.path} did not answer within {timeout_s:g} s") from error
    except (ConnectionError, FileNotFoundError) as error:
        raise Refused(f"no cluster is running in {run_dir.path}: `dkv-harness up` starts one") from error
    except OSError as error:
        raise Refused(f"the supervisor of {run_dir.path} cannot be reached: {explained(error)}") from error
    if not line:
        raise Undecided(f"the supervisor of {run_dir.path} ended while it was asked to {verb}")
    reply: dict[str, Any] = json.loads(line)
    if not reply.pop("ok"):
        raise Refused(str(reply["error"]))
    return reply


def services_in(state: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the records of the services in a reply to ``state``. A supervisor of 0.19 lists none."""
    return list(state.get("services", ()))


@contextmanager
def _connection(run_dir: RunDir, timeout_s: float) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as stream:
        stream.settimeout(timeout_s)
        with _short_path(run_dir.path) as directory:
            stream.connect(str(directory / run_dir.control.name))
        yield stream


@contextmanager
def _short_path(directory: Path) -> Iterator[Path]:
    """Yield a short alias of the directory's path, for use in the address of a unix socket.

    Such an address has room for only 103 bytes on macOS and 107 on Linux. The alias goes through a file descriptor if
    possible, and otherwise through a symbolic link.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if (path := linux.path_of_descriptor(descriptor)) is not None:
            yield path
            return
        with tempfile.TemporaryDirectory(prefix="dkv-", dir="/tmp") as near:  # TMPDIR may be too deep as well.
            (path := Path(near, "run")).symlink_to(directory)
            yield path
    finally:
        os.close(descriptor)
