"""Pure functions that turn an ``Experiment``'s observations into checks, assumptions, statistics and the verdict.

A *check* decides the verdict. An *assumption* is a condition for the run to be meaningful: it is reported beside the
verdict and does not change it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from msgspec.structs import replace

from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import Family, Fault
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import (
    DISK_MODEL,
    NOT_APPLICABLE,
    Assumption,
    Check,
    FaultRecord,
    NodeSample,
    Phase,
    Validity,
    Verdict,
)
from dkv_harness.report.statistics import Band, bands, percentile
from dkv_harness.systems.adapter import Role
from dkv_harness.terminal import counted

PROGRESS, DIGESTS, CRASHES = "progress", "equal digests", "crashes"
MENDED, AWAKE, FAILOVER = "damage mended", "testbed awake", "failover seen"
WORK, HARM = "something was acknowledged", "faults were felt"
SHOWN_MAX = 3
ASKED_PER_SUCCESS_MAX = 100
"""At least one operation in this many must succeed. Of the 378 valid runs in results/zoo, two on a badly overloaded
machine had fewer; the next had one in 60. A cluster that serves only until the first fault of a one-minute run may have
one in 120.
"""
SUCCESSES_MIN = 10
"""The successes that even a short run needs, or a quarter of its operations if that is less."""
SUCCESSES_ENOUGH = 1000
"""This many successes always suffice, however far the planned rate exceeds what the machine can do."""


def verdict(checks: Sequence[Check], assumptions: Sequence[Assumption], statistics: Mapping[str, Any]) -> Verdict:
    """Combine the checks into a verdict: invalid if any check is, else unknown if any is, else valid.

    Assumptions that did not hold are added to the sentence, but do not change the validity.
    """
    for validity in (Validity.INVALID, Validity.UNKNOWN):
        found = [check for check in checks if check.validity is validity]
        if found:
            sentence = f"{found[0].name}: {found[0].sentence}" if found[0].sentence else found[0].name
            break
    else:
        made = sum(not check.why_not_run for check in checks)
        validity, sentence = Validity.VALID, f"{made} checks found nothing wrong"
    failed = [assumption for assumption in assumptions if not assumption.held]
    if failed:
        sentence += " (" + "; ".join(f"{failure.name}: {failure.sentence}" for failure in failed) + ")"
    return Verdict(
        validity=validity,
        sentence=sentence,
        checks=tuple(checks),
        assumptions=tuple(assumptions),
        statistics=dict(statistics),
    )


def not_applicable(name: str, why: str) -> Check:
    """Return a placeholder for a check that was not run. The reports name it, and the verdict does not count it."""
    return Check(name=name, validity=Validity.VALID, detail={NOT_APPLICABLE: why})


def progress(
    first_write_s: float | None, unread: Mapping[str, Sequence[str]], bound_s: float, advice: str = ""
) -> Check:
    """Check that the cluster served writes and reads again within ``bound_s`` after healing.

    ``first_write_s`` is the time from healing to the first acknowledged write, or None if there was none. ``unread``
    maps each node to the keys that it could not read in time. ``advice`` is added if exactly one node could read them
    all.
    """
    wrong = []
    if first_write_s is None:
        wrong.append(f"no write was acknowledged within {bound_s:g} s after everything was healed")
    for node, keys in unread.items():
        if keys:
            wrong.append(f"{node} could not read {_some(keys)} within {bound_s:g} s after everything was healed")
    if advice and any(unread.values()) and sum(not keys for keys in unread.values()) == 1:
        wrong.append(advice)
    return Check(
        name=PROGRESS,
        validity=Validity.INVALID if wrong else Validity.VALID,
        sentence="; ".join(wrong),
        detail={} if first_write_s is None else {"first_write_s": round(first_write_s, 3)},
    )


def equal_digests(last: Sequence[NodeSample], bound_s: float) -> Check | None:
    """Check that all nodes have applied the same index and have the same digest. None if no node reports a digest.

    ``last`` holds the nodes' final samples, taken after all writes have ended.
    """
    told = [sample for sample in last if sample.digest]
    if not told:
        return None
    most = max(told, key=lambda sample: sample.applied)
    for sample in told:
        if sample.applied == most.applied and sample.digest != most.digest:
            return Check(
                name=DIGESTS,
                validity=Validity.INVALID,
                sentence=f"at index {most.applied} {most.node} and {sample.node} hold different data",
                time_s=sample.time_s,
            )
    behind = [sample.node for sample in last if sample.applied < most.applied or not sample.digest]
    if behind:
        sentence = f"{bound_s:g} s after the last write {_some(behind)} had not applied what {most.node} has"
        return Check(name=DIGESTS, validity=Validity.INVALID, sentence=sentence, time_s=most.time_s)
    return Check(name=DIGESTS, validity=Validity.VALID, detail={"index": most.applied, "nodes": len(told)})


def equal_copies(digests: Mapping[str, str | None], after_s: float, time_s: float) -> Check:
    """Check that a foreign system's nodes hold equal data, by its adapter's digests ``after_s`` after healing."""
    holders: dict[str, list[str]] = {}
    for node, digest in digests.items():
        if digest is not None:
            holders.setdefault(digest, []).append(node)
    if len(holders) > 1:
        groups = sorted(holders.items(), key=lambda group: len(group[1]))
        told = "; ".join(f"{', '.join(nodes)} {'has' if len(nodes) == 1 else 'have'} {its}" for its, nodes in groups)
        sentence = f"at rest, {after_s:.0f} s after everything was healed, the nodes hold different data: {told}"
        return Check(name=DIGESTS, validity=Validity.INVALID, sentence=sentence, time_s=time_s)
    if silent := [node for node, digest in digests.items() if digest is None]:
        return Check(name=DIGESTS, validity=Validity.UNKNOWN, sentence=f"no digest came from {_some(silent)}")
    return Check(name=DIGESTS, validity=Validity.VALID, detail={"digest": next(iter(holders)), "nodes": len(digests)})


def crashes(sentences: Sequence[str]) -> Check:
    """Check that no node crashed. ``sentences`` describes the crashes that the system found in exits and logs."""
    return Check(
        name=CRASHES,
        validity=Validity.INVALID if sentences else Validity.VALID,
        sentence="; ".join(sentences[:SHOWN_MAX]),
        detail={"all": list(sentences)} if sentences else {},
    )


def mended(unmended: Mapping[str, str], samples: Mapping[str, NodeSample], bound_s: float) -> Check:
    """Check that every node with damaged files was a voter again ``bound_s`` after healing.

    ``unmended`` maps each node that was not to a description of the damage.
    """
    wrong = []
    for name, what in unmended.items():
        sample = samples.get(name) or NodeSample(time_s=0.0, node=name, process="dead")
        silence = "does not run" if sample.process == "dead" else "does not answer"
        state = f"says: {sample.damage}" if sample.damage else f"is a {sample.role}" if sample.role else silence
        wrong.append(
            f"{name} has not caught up as a voter in all its groups {bound_s:g} s after everything was healed (the "
            f"testbed {what}); it {state}"
        )
    return Check(name=MENDED, validity=Validity.INVALID if wrong else Validity.VALID, sentence="; ".join(wrong))


def acknowledged(succeeded: int, asked: int = 0, least: int = 1) -> Check:
    """Check that enough operations succeeded for the history to test anything. If not, the result is unknown.

    The counts exclude the testbed's own final write and reads, which succeed on any healed cluster.
    """
    needed = max(least, min(math.ceil(asked / ASKED_PER_SUCCESS_MAX), SUCCESSES_ENOUGH))
    if succeeded >= needed:
        return Check(name=WORK, validity=Validity.VALID, detail={"operations": succeeded})
    sentence = "no operation succeeded, so nothing was tested"
    if succeeded:
        sentence = (
            f"only {succeeded} of {asked} operations succeeded, so next to nothing was tested; a verdict needs {needed}"
        )
    return Check(name=WORK, validity=Validity.UNKNOWN, sentence=sentence)


def worked(events: Sequence[Event], succeeded: int, asked: int) -> Check:
    """Apply ``acknowledged`` to the testbed's own clients, with a higher minimum and at least one successful write.

    These clients send many operations, so more can be required of them. ``events`` ends where they stopped.
    """
    check = acknowledged(succeeded, asked, least=max(1, min(SUCCESSES_MIN, asked // 4)))
    changed = any(event.type is EventType.OK and not _only_reads(event) for event in events)
    if check.validity is Validity.VALID and not changed:
        return Check(name=WORK, validity=Validity.UNKNOWN, sentence="only reads succeeded, so nothing could be lost")
    if check.validity is Validity.UNKNOWN and (errors := Counter(event.error for event in events if event.error)):
        return replace(check, sentence=f"{check.sentence}; the commonest error was {errors.most_common(1)[0][0]}")
    return check


def _only_reads(event: Event) -> bool:
    is_steps = event.f == "txn" and isinstance(event.value, list)
    return all(step[0] == "r" for step in event.value) if is_steps else event.f in ("read", "scan")


def harmed(due: int, fired: int) -> Check:
    """Check that at least half of the faults that were due fired. If not, the result is unknown.

    A few faults that found no free node only fail an assumption. If most did not fire, the run did not test its plan.
    """
    if 2 * fired >= due:
        return Check(name=HARM, validity=Validity.VALID, detail={"due": due, "fired": fired})
    sentence = f"only {fired} of {due} faults fired, so what they were to test was not tested"
    return Check(name=HARM, validity=Validity.UNKNOWN, sentence=sentence)


def figures(
    counts: Mapping[EventType, int],
    latencies_s: Mapping[str, Sequence[float]],
    elapsed_s: float,
    records: Sequence[FaultRecord],
    terms: Sequence[int],
) -> dict[str, Any]:
    """Compute the statistics shown at the end of a run. ``terms`` are the terms that had a leader."""
    done = counts.get(EventType.OK, 0) + counts.get(EventType.FAIL, 0)
    return {
        "elapsed_s": round(elapsed_s, 2),
        "operations": counts.get(EventType.INVOKE, 0),
        "ok": counts.get(EventType.OK, 0),
        "fail": counts.get(EventType.FAIL, 0),
        "info": counts.get(EventType.INVOKE, 0) - done,  # includes those that a stopped run left open
        "operations_per_s": round(done / elapsed_s, 1) if elapsed_s > 0 else 0.0,
        "latency_ms": {f: _percentiles(values) for f, values in sorted(latencies_s.items())},
        "faults": dict(Counter(record.kind for record in records if record.phase is Phase.INJECT)),
        "leaders": len(terms),
        "last_term": max(terms, default=0),
    }


def _percentiles(values: Sequence[float]) -> dict[str, float]:
    ordered = sorted(values)
    places = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    return {name: round(percentile(ordered, place) * 1000, 2) for name, place in places.items()}


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return ", ".join(names[:SHOWN_MAX]) + more


# The check that every acknowledged write appears exactly once in the final reads.


NAME = "acknowledged exactly once"
CHANGES = ("append", "add", "increment")


@dataclass
class _Key:
    """The elements (or amounts) written to one key: ``certain`` if acknowledged, ``perhaps`` if of unknown outcome."""

    certain: list[Any] = field(default_factory=list)
    perhaps: list[Any] = field(default_factory=list)


def presence(
    events: Sequence[Event], finals: Sequence[Event], workload: str, leaders: Iterable[tuple[str, float]] = ()
) -> Check:
    """Check that every acknowledged write appears exactly once in the final reads.

    This applies to lists, sets and counters, whose value shows every change. A register shows only its last value: its
    final reads are part of the history, and the linearizability check decides whether they are right.

    ``finals`` are completed reads after which nothing was written. ``leaders`` pairs each leader with the time when it
    was first seen.
    """
    if workload in ("register", "store", "bank"):
        return Check(name=NAME, validity=Validity.VALID, detail={"by": "final reads in the history"})
    keys = _done(events)
    flaw = _counter if workload == "counter" else _list
    for final in finals:
        if final.key is not None and (sentence := flaw(final, keys.get(final.key, _Key()))):
            if workload != "counter" and (loss := _loss(events, finals, leaders)):
                sentence = f"{loss}; {sentence}"
            return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, key=final.key, time_s=final.time_s)
    if not finals:
        return Check(name=NAME, validity=Validity.UNKNOWN, sentence="no key was read after the last write")
    return Check(name=NAME, validity=Validity.VALID)


def _loss(events: Sequence[Event], finals: Sequence[Event], leaders: Iterable[tuple[str, float]]) -> str:
    """Describe the elements that no final read has: how many, which nodes acknowledged them, and which took over.

    Returns "" if none was lost.
    """
    left: dict[str | None, set[Any]] = {}
    for final in finals:
        left.setdefault(final.key, set()).update(final.value or ())
    writes = [event for event in events if event.type is EventType.OK and event.f in CHANGES and event.key in left]
    lost = [write for write in writes if write.value not in left[write.key]]
    if not lost:
        return ""
    first, nodes = lost[0], sorted({write.node or "a node" for write in lost})
    sentence = (
        f"{len(lost)} of {len(writes)} acknowledged writes {'was' if len(lost) == 1 else 'were'} lost, "
        f"acknowledged by {_some(nodes)} from {first.time_s:.1f} s to {lost[-1].time_s:.1f} s"
    )
    for (old, _), (new, since_s) in pairwise(sorted(leaders, key=lambda leader: leader[1])):
        if old == first.node != new and since_s >= first.time_s:
            return f"{sentence}; {new} took over from {old} at {since_s:.1f} s"
    return sentence


def _done(events: Iterable[Event]) -> dict[str, _Key]:
    keys: dict[str, _Key] = {}
    under_way: dict[int, Event] = {}
    for event in events:
        if event.f not in CHANGES or event.key is None:
            continue
        key = keys.setdefault(event.key, _Key())
        if event.type is EventType.INVOKE:
            under_way[event.process] = event
            continue
        under_way.pop(event.process, None)
        if event.type is EventType.OK:
            key.certain.append(event.value)
        elif event.type is EventType.INFO:
            key.perhaps.append(event.value)
    for event in under_way.values():
        if event.key is not None:
            keys[event.key].perhaps.append(event.value)
    return keys


def _list(final: Event, key: _Key) -> str:
    seen = Counter(final.value or [])
    where = f"in the final read of {final.key} at {final.node}"
    for element in key.certain:
        if seen[element] == 0:
            return f"{element} was acknowledged and is missing {where}"
    possible = set(key.certain) | set(key.perhaps)
    for element, count in seen.items():
        if count > 1:
            return f"{element} is there {count} times {where}"
        if element not in possible:
            return f"{element} is there {where}, although it was refused or never written"
    return ""


def _counter(final: Event, key: _Key) -> str:
    least, most = sum(key.certain), sum(key.certain) + sum(key.perhaps)
    if least <= (final.value or 0) <= most:
        return ""
    return (
        f"the final read of {final.key} at {final.node} is {final.value}: increments of {least} were acknowledged, "
        f"and of {most - least} have an unknown outcome"
    )


# Assumptions: conditions for a run to be meaningful, which are reported apart from the verdict.


RATE_SHARE_MIN = 0.2
"""The share of the planned rate that must succeed. Below it the cluster was down most of the time, or too slow."""
FAULTS_SHOWN_MAX = 5
NOT_BEGUN = "it was not begun"


Due = list[tuple[Fault, str | None]]
"""Faults, each with the reason why it had no effect, with "" if it fired, or with None if it is undecided."""


def due(faults: Sequence[Fault], records: Sequence[FaultRecord], until_s: float) -> Due:
    """Return the faults that were begun or should have ended by ``until_s``, each with the reason if it did not fire.

    They are judged by the same bands that a report shows. A fault that was still active when the run stopped was never
    probed, so it is undecided: it does not count as fired, and is not held against the run.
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
    return band.refusal or "it was done and had no effect that could be seen"


def not_begun(due: Due) -> list[FaultRecord]:
    """Make a record for each due fault that was never begun, so that the report lists every fault that is counted."""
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
    """Return the assumption that every due fault fired, leaving aside those that are undecided."""
    undecided = sum(word is None for _, word in due)
    idle = [(fault, word) for fault, word in due if word]
    told = "; ".join(f"{fault.kind} at {fault.start_s:g} s: {word}" for fault, word in idle[:FAULTS_SHOWN_MAX])
    more = f"; and {len(idle) - FAULTS_SHOWN_MAX} more" if len(idle) > FAULTS_SHOWN_MAX else ""
    sentence = f"{len(due) - len(idle) - undecided} of {len(due)} faults fired" + (f" ({told}{more})" if idle else "")
    if undecided:
        sentence += f"; {undecided} undecided, still on when the run stopped"
    return Assumption(name="faults fired", held=not idle, sentence=sentence)


def failover(due: Due, leaders: Iterable[str]) -> list[Assumption]:
    """Return the assumption that the leader changed at least once, if a fault that fired could have removed a leader.

    ``leaders`` are all nodes that were seen leading.
    """
    families = (Family.KILL, Family.PAUSE, Family.PARTITION)
    able = (fault for fault, why in due if why == "" and fault.kind in KINDS and KINDS[fault.kind].family in families)
    if not any({"leader", "any"}.intersection(fault.targets) for fault in able):
        return []
    names = sorted(set(leaders))
    if len(names) > 1:
        return [Assumption(name=FAILOVER, held=True, sentence=f"{len(names)} nodes have led")]
    seen = f"no fault made another node than {names[0]} lead" if names else "the system tells no leader"
    return [Assumption(name=FAILOVER, held=False, sentence=f"{seen}; `--lasting` makes faults outlast a slow one")]


def pace(planned: int, begun: int) -> Assumption:
    """Return the assumption that a steady plan began all its faults. Each waits for the nodes to recover first."""
    sentence = f"the nodes were back in time for {begun} of {planned} faults"
    return Assumption(name="pace kept", held=begun == planned, sentence=sentence)


def per_s(done: int, elapsed_s: float) -> float:
    return done / elapsed_s if elapsed_s > 0 else 0.0


def rate(planned: float, done: int, elapsed_s: float) -> Assumption:
    """Return the assumption that the minimum rate was reached. ``done`` counts the plan's successful operations."""
    reached = per_s(done, elapsed_s)
    sentence = f"{reached:.0f} operations a second succeeded, of {planned:.0f} planned"
    return Assumption(name="minimum rate", held=reached >= planned * RATE_SHARE_MIN, sentence=sentence)


def awake(lost_s: float) -> Assumption:
    """Return the assumption that the testbed was never suspended. ``lost_s`` comes from ``cluster.awake_clock``."""
    sentence = (
        f"the testbed stood still for {lost_s:.1f} s, and its nodes with it"
        if lost_s
        else "the testbed never stood still"
    )
    return Assumption(name=AWAKE, held=not lost_s, sentence=sentence)


def disk_model(writeback_s: float) -> Assumption:
    """State what the testbed's disks keep through a power loss. This always holds, and helps to read the verdict."""
    sentence = f"a power loss keeps what was flushed, is {writeback_s:g} s old, or was written before the load"
    if writeback_s == math.inf:
        sentence = "a power loss keeps only what was flushed; `--writeback`, or `writeback_s`, lets old writes stay"
    return Assumption(name=DISK_MODEL, held=True, sentence=sentence)


def sequential(events: Iterable[Event]) -> Assumption:
    """Return the assumption that each process ran one operation at a time, and none after an unknown outcome."""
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


def healthy(name: str, samples: Sequence[NodeSample]) -> Assumption:
    """Return the assumption that all nodes answer and are voters, and one leads. Without roles, answering suffices."""
    leaders = [sample.node for sample in samples if sample.role == "leader"]
    silent = [sample.node for sample in samples if not sample.role]
    everybody = {sample.node for sample in samples}
    doubters = [sample.node for sample in samples if sample.voters and not everybody <= set(sample.voters)]
    if samples and all(sample.role == Role.MEMBER for sample in samples):
        return Assumption(name=name, held=True, sentence=f"{counted(len(samples), 'node')}, and all answer")
    if len(leaders) == 1 and not silent and not doubters:
        return Assumption(name=name, held=True, sentence=f"{counted(len(samples), 'node')}, {leaders[0]} leads")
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
