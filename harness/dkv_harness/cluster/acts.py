"""The log of the actions performed on a cluster: one JSON line for each ``Act``, in the run directory.

Every process that acts on the cluster appends to this log. A load test can therefore tell its own faults from those
that a user injected by hand, however short they were. The times come from the ``shared_clock`` of the process that
performed the action.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.interfaces import Link
from dkv_harness.runtime.shared_clock import CLOCK

DOWN = "down"
UP = "up"
"""The verbs that stop the whole cluster, and start it again. Their acts name no nodes."""


class Act(msgspec.Struct, frozen=True):
    """A log record of one basic action on ``nodes``, such as ``kill`` or ``start``.

    The action took effect between ``began_s`` and ``done_s``. ``links`` are the links that it cut or degraded.

    Each action is one step of a ``command``, such as ``roll all``. ``pid`` is the process that ran the command, and
    ``given_s`` is when that process received it. If a user entered the command, ``typed`` is the command's name.
    """

    verb: str
    nodes: tuple[str, ...]
    began_s: float
    done_s: float
    command: str
    given_s: float
    pid: int
    typed: str = ""
    links: tuple[Link, ...] = ()
    origin_s: float | None = None
    """The offset from the monotonic clock to the clock that measured ``began_s`` and ``done_s``.

    Adding it to a monotonic time gives the time on that clock. It is None for actions recorded by versions before 0.15.
    """

    def on_clock(self, origin_s: float) -> Act:
        """Return a copy of this action with its times converted to the clock whose origin is ``origin_s``.

        Both clocks must be on the same machine, with no reboot in between.
        """
        shift_s = 0 if self.origin_s is None else origin_s - self.origin_s
        began_s, done_s = self.began_s + shift_s, self.done_s + shift_s
        return msgspec.structs.replace(self, began_s=began_s, done_s=done_s, origin_s=origin_s)


def append(run_dir: RunDir, act: Act) -> None:
    """Append an action to the run directory's action log.

    Write errors are ignored, because a full disk must not prevent a node from being stopped.
    """
    with suppress(OSError), run_dir.acts.open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(act) + b"\n")


@contextmanager
def of_whole_cluster(run_dir: RunDir, verb: str) -> Iterator[None]:
    """Record the block as the act DOWN or UP, unless it raises."""
    given_s = time.time()
    origin_s = CLOCK.origin_s
    began_s = origin_s + time.monotonic()
    yield
    done_s = origin_s + time.monotonic()
    append(run_dir, Act(verb, (), began_s, done_s, verb, given_s, os.getpid(), verb, origin_s=origin_s))


def read(run_dir: RunDir, since_s: float) -> list[Act]:
    """Return the logged actions that finished at or after ``since_s``, sorted by their start times."""
    found = []
    with suppress(FileNotFoundError):
        for line in run_dir.acts.read_bytes().splitlines():
            with suppress(msgspec.DecodeError):  # The line is being written, or the disk was full.
                found.append(msgspec.json.decode(line, type=Act))
    return sorted((act for act in found if act.done_s >= since_s), key=lambda act: act.began_s)
