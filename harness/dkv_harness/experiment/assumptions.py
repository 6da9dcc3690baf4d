"""Pure functions that state a run's assumptions: the conditions under which its verdict is meaningful.

An assumption is reported beside the verdict and does not change it.
"""

import math
from collections.abc import Iterable, Sequence

from dkv.notation import counted
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import Family, Fault
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import (
    DISK_MODEL,
    Assumption,
    FaultRecord,
    Phase,
)
from dkv_harness.report.statistics import Band, bands
from dkv_harness.survey.survey import Survey
from dkv_harness.systems.adapter import Role

AWAKE = "testbed awake"
FAILOVER = "failover seen"
RATE_SHARE_MIN = 0.2
"""The minimum fraction of the planned throughput that a run must achieve with successful operations.

Below it, the cluster was down most of the time or was too slow.
"""
FAULTS_SHOWN_MAX = 5
NOT_BEGUN = "it was not begun"


Due = list[tuple[Fault, str | None]]
"""A list of planned faults, each paired with its outcome.

The outcome is "" if the fault had an effect, and None if its effect is unknown. Any other string explains why the fault
had no effect.
"""


def due(faults: Sequence[Fault], records: Sequence[FaultRecord], until_s: float) -> Due:
    """Return the planned faults that should have had an effect by ``until_s``, each paired with its outcome.

    These are the faults that were begun, and those that were scheduled to end by ``until_s``. The outcomes are taken
    from ``bands(records)``, the same summary that the report shows. If a fault was still active when the run stopped,
    its effect was never checked. Its outcome is then None, and it counts as neither effective nor ineffective.
    """
    probed = {record.fault for record in records if record.phase is Phase.PROBE}
    words = {band.fault: _why_not_fired(band, band.fault in probed) for band in bands(records)}
    counted_faults = [fault for fault in faults if fault.number in words or fault.end_s <= until_s]
    return [(fault, words.get(fault.number, NOT_BEGUN)) for fault in counted_faults]


def _why_not_fired(band: Band, was_probed: bool) -> str | None:
    if band.fired:
        return ""
    if band.fired is None and not was_probed:
        return None
    return band.refusal or "it was injected, but no effect was seen"


def not_begun(due: Due) -> list[FaultRecord]:
    """Return a record for each planned fault that should have begun but never did.

    With these records, the report lists every fault that it counts.
    """
    return [
        FaultRecord(
            fault=fault.number,
            kind=fault.kind,
            phase=Phase.INJECT,
            began_s=fault.start_s,
            ended_s=fault.start_s,
            fired=False,
            detail=word,
        )
        for fault, word in due
        if word == NOT_BEGUN
    ]


def fired(due: Due) -> Assumption:
    """Check the run's assumption that every fault in ``due`` had an effect. Undecided faults are ignored."""
    undecided = sum(word is None for _, word in due)
    idle = [(fault, word) for fault, word in due if word]
    examples = "; ".join(f"{fault.kind} at {fault.start_s:g} s: {word}" for fault, word in idle[:FAULTS_SHOWN_MAX])
    more = f"; and {len(idle) - FAULTS_SHOWN_MAX} more" if len(idle) > FAULTS_SHOWN_MAX else ""
    sentence = f"{len(due) - len(idle) - undecided} of {len(due)} faults fired" + (
        f" ({examples}{more})" if idle else ""
    )
    if undecided:
        sentence += f"; {undecided} undecided, because the run stopped before the effect was checked"
        if not idle:
            sentence = f"none failed to fire: {sentence}"
    return Assumption(name="faults fired", held=not idle, sentence=sentence)


def failover(due: Due, leaders: Iterable[str]) -> list[Assumption]:
    """Check that the leader changed at least once, in a run whose faults should have caused that.

    Return a list with the resulting ``Assumption``. The list is empty if no fault that took effect could have removed a
    leader. ``leaders`` are all nodes that were seen as leader during the run.
    """
    families = (Family.KILL, Family.PAUSE, Family.PARTITION)
    able = (fault for fault, why in due if why == "" and fault.kind in KINDS and KINDS[fault.kind].family in families)
    if not any({"leader", "any"}.intersection(fault.targets) for fault in able):
        return []
    names = sorted(set(leaders))
    if len(names) > 1:
        return [Assumption(name=FAILOVER, held=True, sentence=f"{len(names)} nodes have led")]
    seen = f"no node but {names[0]} became leader" if names else "the system reports no leader"
    return [
        Assumption(
            name=FAILOVER, held=False, sentence=f"{seen}; `--lasting` makes faults last longer than a slow failover"
        )
    ]


def pace(planned: int, begun: int) -> Assumption:
    """Check that all ``planned`` faults were begun, in a run that injects one fault at a time at a fixed interval.

    Such a run skips a fault if the nodes have not yet recovered from the previous one.
    """
    sentence = f"the nodes were back in time for {begun} of {planned} faults"
    return Assumption(name="pace kept", held=begun == planned, sentence=sentence)


def per_s(done: int, elapsed_s: float) -> float:
    return done / elapsed_s if elapsed_s > 0 else 0.0


def rate(planned: float, done: int, elapsed_s: float) -> Assumption:
    """Check the run's assumption that the throughput reached ``RATE_SHARE_MIN`` of the ``planned`` throughput.

    ``done`` is the number of planned operations that succeeded.
    """
    reached = per_s(done, elapsed_s)
    sentence = f"{reached:.0f} operations per second succeeded, of {planned:.0f} planned"
    return Assumption(name="minimum rate", held=reached >= planned * RATE_SHARE_MIN, sentence=sentence)


def awake(lost_s: float) -> Assumption:
    """Check the run's assumption that the testbed was never suspended.

    ``lost_s`` is the total time for which it was suspended, as measured by ``runtime.awake_clock``.
    """
    sentence = (
        f"the testbed was suspended for {lost_s:.1f} s, and its nodes with it"
        if lost_s
        else "the testbed was never suspended"
    )
    return Assumption(name=AWAKE, held=not lost_s, sentence=sentence)


def disk_model(writeback_s: float) -> Assumption:
    """Return an ``Assumption`` that describes which writes the testbed's simulated disks keep through a power loss.

    It always holds, and is reported only to help the reader interpret the verdict.
    """
    sentence = f"a power loss keeps what was flushed, is {writeback_s:g} s old, or was written before the load"
    if writeback_s == math.inf:
        sentence = "a power loss keeps only what was flushed; `--writeback`, or `writeback_s`, lets old writes stay"
    return Assumption(name=DISK_MODEL, held=True, sentence=sentence)


def sequential(events: Iterable[Event]) -> Assumption:
    """Check the run's assumption that each client ran one operation at a time.

    A client must also not start another operation after one whose outcome is unknown.
    """
    busy: set[int] = set()
    gone: set[int] = set()
    for event in events:
        process = event.process
        invokes = event.type is EventType.INVOKE
        if process in gone or invokes == (process in busy):
            sentence = f"process {process} overlapped two operations, or went on after an info, at {event.time_s:.3f} s"
            return Assumption(name="clients sequential", held=False, sentence=sentence)
        (busy.add if invokes else busy.discard)(process)
        if event.type is EventType.INFO:
            gone.add(process)
    return Assumption(name="clients sequential", held=True, sentence="each client did one thing at a time")


def healthy(name: str, survey: Survey) -> Assumption:
    """Check the run's assumption that all nodes answer and are voters, and that only one node claims to lead.

    For a system that reports no roles, it is enough that all nodes answer. Unlike ``survey.health``, this checks every
    node's list of voters. It also ignores problems that do not weaken a verdict, such as a skewed clock.
    """
    statuses = survey.statuses
    nodes = counted(len(survey.members), "node")
    leaders = [node for node, its in statuses.items() if its.role == Role.LEADER] if survey.leader else []
    silent = [node for node in survey.names if node not in statuses]
    doubters = [node for node, its in statuses.items() if its.voters and not {*survey.names} <= {*its.voters}]
    if survey.is_leaderless and not silent:
        return Assumption(name=name, held=True, sentence=f"{nodes}, and all answer")
    if len(leaders) == 1 and not silent and not doubters:
        return Assumption(name=name, held=True, sentence=f"{nodes}, {leaders[0]} leads")
    wrong = [f"leaders: {', '.join(leaders) or 'none'}"] if len(leaders) != 1 else []
    wrong += [f"no answer from {', '.join(silent)}"] if silent else []
    wrong += [f"not all nodes are voters according to {', '.join(doubters)}"] if doubters else []
    return Assumption(name=name, held=False, sentence="; ".join(wrong))


def empty(found: Sequence[str]) -> Assumption:
    """Return the assumption that the store began empty. ``found`` are the keys that existed before any write."""
    sentence = (
        f"these keys existed already: {', '.join(found[:FAULTS_SHOWN_MAX])}" if found else "none of the keys was there"
    )
    return Assumption(name="store empty at the start", held=not found, sentence=sentence)
