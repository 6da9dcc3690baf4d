"""Adds a hint to a failed check if a setting of the system's adapter may have caused the failure. No I/O.

An adapter is the class through which the testbed runs a system other than dkv. With a new adapter, checks often fail
because a default setting does not fit the system. If the run's observations point to such a setting, the check's
message names it. The check still counts as failed.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from dkv_harness.checker.promises.ladder import ISOLATIONS
from dkv_harness.experiment import checks, invariants
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, Validity
from dkv_harness.workloads.revision_order import ORDER

LINEARIZABILITY = "linearizability"


@dataclass(frozen=True, slots=True)
class Circumstances:
    """Observations from a run that suggest that a violation is due to a wrong setting in the system's adapter."""

    restarted_without_files: bool = False
    """Whether a node was restarted in a run in which no node wrote anything to its data directory.

    This suggests that the system keeps its data only in memory.
    """
    lost_old_writes: bool = False
    """Whether a power loss was simulated with disks that discard every unflushed write, even an old one.

    A real kernel would have written old data to disk by itself, and the system may rely on that.
    """
    cas_never_created: bool = False
    has_transactions: bool = False


def cas_never_created(events: Iterable[Event]) -> bool:
    """Whether the history has compare-and-set operations that expect an absent key, and all of them failed."""
    ends = {e.type for e in events if e.f == "cas" and isinstance(e.value, list | tuple) and e.value[0] is None}
    return EventType.FAIL in ends and EventType.OK not in ends


def advised(check: Check, seen: Circumstances) -> Check:
    """Return the check. If it is violated, append to its message the adapter settings that may be the cause."""
    if check.validity is not Validity.INVALID or not (advice := "; ".join(_advice(check.name, seen))):
        return check
    return replace(check, sentence=f"{check.sentence} ({advice})")


def _advice(name: str, seen: Circumstances) -> Iterator[str]:
    is_of_history = name == LINEARIZABILITY or name in ISOLATIONS
    if seen.restarted_without_files and name != checks.CRASHES:
        yield "no node wrote to its data directory: if none is meant to, give the adapter `survives_restarts = False`"
    if seen.lost_old_writes and name in (checks.CRASHES, checks.PROGRESS):
        yield "if it leaves a file to the kernel's writeback, give the adapter `writeback_s = 30`"
    if name in (checks.PROGRESS, checks.DIGESTS):
        yield "if it needs longer to recover, raise the adapter's `recovery_s`"
    if name == ORDER:
        yield "if its tokens have no order across keys, give the adapter `ordered_tokens = False`"
    if name in (invariants.COMMIT, invariants.PRESERVED):
        yield "if its status tells no indexes of one log, give the adapter `log_indexes = False`"
    if is_of_history and seen.cas_never_created:
        yield "no cas has created a key: if none can, give the adapter `cas_creates = False`"
    if is_of_history and seen.has_transactions:
        yield "if its transactions promise less, say so in the adapter's `isolation()`"
