"""Pure functions that turn an ``Experiment``'s observations into checks, and the checks into the verdict."""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import (
    NOT_APPLICABLE,
    Assumption,
    Check,
    NodeSample,
    Validity,
    Verdict,
    declare_check,
    with_claims,
)
from dkv_harness.report.logs import CRASH_OFFSETS
from dkv_harness.workloads.operations import CAS_MISMATCH

PROGRESS = declare_check(
    "progress", "within 20 s after healing a write is acknowledged and every key can be read at every node"
)
DIGESTS = declare_check("equal digests", "in the end all nodes hold the same data")
CRASHES = declare_check(
    "crashes",
    "no node exits unexpectedly, and no log has a traceback, a critical message, or corruption that the testbed "
    "did not inject",
)
MENDED = declare_check("damage mended", "each damaged node is repaired and votes again within 60 s after healing")
WORK = declare_check("something was acknowledged", "enough operations succeeded")
HARM = declare_check("faults were felt", "at least half of the faults fired")
ONE_NODE = "there was only one node"
SHOWN_MAX = 3
ASKED_PER_SUCCESS_MAX = 100
"""The maximum number of attempted operations per successful one. A run with fewer successes gets no verdict.

The limit is based on 378 valid runs of a correct implementation. Only two of them exceeded it, both on a badly
overloaded machine. The next worst run needed 60 attempts per success. By comparison, a cluster that stops serving at
the first fault of a one-minute run may need 120.
"""
SUCCESSES_MIN = 10
"""The minimum number of successful operations for a run to get a verdict, even if the run is short.

In a run with very few operations, it is enough that a quarter of its operations succeed.
"""
SUCCESSES_ENOUGH = 1000
"""The number of successful operations that is always enough for a verdict, however many others failed.

It matters when the planned throughput far exceeds what the machine can do.
"""
TRIES_MIN = 20
"""The minimum number of attempts before a type of operation that never got an answer is reported as untested."""


def verdict(checks: Sequence[Check], assumptions: Sequence[Assumption], statistics: Mapping[str, Any]) -> Verdict:
    """Combine the checks into a verdict: invalid if any check is invalid, else unknown if any is unknown, else valid.

    Assumptions that did not hold are mentioned in the verdict's message, but do not change its validity.
    """
    checks = [*map(_naming_its_key, checks)]
    for validity in (Validity.INVALID, Validity.UNKNOWN):
        found = [check for check in checks if check.validity is validity]
        if found:
            sentence = f"{found[0].name}: {found[0].sentence}" if found[0].sentence else found[0].name
            break
    else:
        made = sum(not check.why_not_run for check in checks)
        validity = Validity.VALID
        sentence = f"{made} checks found nothing wrong"
    failed = [assumption for assumption in assumptions if not assumption.held]
    if failed:
        sentence += " (" + "; ".join(f"{failure.name}: {failure.sentence}" for failure in failed) + ")"
    return Verdict(
        validity=validity,
        sentence=sentence,
        checks=with_claims(checks),
        assumptions=tuple(assumptions),
        statistics=dict(statistics),
    )


def _naming_its_key(check: Check) -> Check:
    """Add a violation's key to its message, unless the message names it already."""
    if check.validity is not Validity.INVALID or not check.key:
        return check
    end = "" if check.key.endswith("/") else r"(?!\w)"
    if re.search(rf"(?<!\w){re.escape(check.key)}{end}", check.sentence):
        return check
    return replace(check, sentence=f"{check.sentence} (concerns {check.key})")


def not_applicable(name: str, why: str) -> Check:
    """Return a placeholder for a check that was not run. The reports name it, and the verdict does not count it."""
    return Check(name=name, validity=Validity.VALID, detail={NOT_APPLICABLE: why})


def progress(
    first_write_s: float | None,
    unread: Mapping[str, Sequence[str]],
    bound_s: float,
    advice: str = "",
    nodes: Sequence[str] = (),
) -> Check:
    """Check that the cluster served writes and reads again within ``bound_s`` after all faults were ended.

    ``first_write_s`` is the time from the end of the faults to the first acknowledged write, or None if there was none.
    ``unread`` maps each node to the keys that could not be read from it in time. If reads worked on only one node and
    failed on the others, ``advice`` is added to the message. ``nodes`` are those that the writes were sent to.
    """
    wrong = []
    if first_write_s is None:
        wrong.append(f"no write was acknowledged within {bound_s:g} s after everything was healed")
    for node, keys in unread.items():
        if keys:
            wrong.append(f"{node} could not read {listed(keys)} within {bound_s:g} s after everything was healed")
    if advice and any(unread.values()) and sum(not keys for keys in unread.values()) == 1:
        wrong.append(advice)
    if first_write_s is None and nodes:
        wrong.append(f"the nodes are {', '.join(nodes)}")
    return Check(
        name=PROGRESS,
        validity=Validity.INVALID if wrong else Validity.VALID,
        sentence="; ".join(wrong),
        key=next((keys[0] for keys in unread.values() if keys), None),
        detail={} if first_write_s is None else {"first_write_s": round(first_write_s, 3)},
    )


def equal_digests(last: Sequence[NodeSample], bound_s: float) -> Check | None:
    """Check that all nodes have applied the same index and have the same digest (a hash of all their data).

    ``last`` holds the nodes' final samples, taken after all writes have ended. Returns None if no node reports a
    digest.
    """
    digested = [sample for sample in last if sample.digest]
    if not digested:
        return None
    most = max(digested, key=lambda sample: sample.applied)
    for sample in digested:
        if sample.applied == most.applied and sample.digest != most.digest:
            return Check(
                name=DIGESTS,
                validity=Validity.INVALID,
                sentence=f"at index {most.applied} {most.node} and {sample.node} hold different data",
                time_s=sample.time_s,
            )
    behind = [sample.node for sample in last if sample.applied < most.applied or not sample.digest]
    if behind:
        sentence = f"{bound_s:g} s after the last write {listed(behind)} had not applied what {most.node} has"
        return Check(name=DIGESTS, validity=Validity.INVALID, sentence=sentence, time_s=most.time_s)
    if len(digested) == 1:
        return not_applicable(DIGESTS, ONE_NODE)
    return Check(name=DIGESTS, validity=Validity.VALID, detail={"index": most.applied, "nodes": len(digested)})


def equal_copies(digests: Mapping[str, str | None], after_s: float, time_s: float) -> Check:
    """Check that all nodes of a system other than dkv hold the same data.

    ``digests`` maps each node to a hash of its data. The system's adapter computed the hashes ``after_s`` seconds after
    all faults were ended.
    """
    holders: dict[str, list[str]] = {}
    for node, digest in digests.items():
        if digest is not None:
            holders.setdefault(digest, []).append(node)
    if len(holders) > 1:
        groups = sorted(holders.items(), key=lambda group: len(group[1]))
        holdings = "; ".join(
            f"{', '.join(nodes)} {'has' if len(nodes) == 1 else 'have'} {its}" for its, nodes in groups
        )
        sentence = f"at rest, {after_s:.0f} s after everything was healed, the nodes hold different data: {holdings}"
        return Check(name=DIGESTS, validity=Validity.INVALID, sentence=sentence, time_s=time_s)
    if silent := [node for node, digest in digests.items() if digest is None]:
        return Check(name=DIGESTS, validity=Validity.UNKNOWN, sentence=f"no digest came from {listed(silent)}")
    if len(digests) == 1:
        return not_applicable(DIGESTS, ONE_NODE)
    return Check(name=DIGESTS, validity=Validity.VALID, detail={"digest": next(iter(holders)), "nodes": len(digests)})


def crashes(sentences: Sequence[str], offsets: Mapping[str, int] | None = None) -> Check:
    """Check that no node crashed. ``sentences`` describes the crashes that the system found in exits and logs."""
    return Check(
        name=CRASHES,
        validity=Validity.INVALID if sentences else Validity.VALID,
        sentence="; ".join(sentences[:SHOWN_MAX]),
        detail={"all": list(sentences), **({CRASH_OFFSETS: offsets} if offsets else {})} if sentences else {},
    )


def mended(unmended: Mapping[str, str], samples: Mapping[str, NodeSample], bound_s: float) -> Check:
    """Check that every node with damaged files was a voter again ``bound_s`` after healing.

    ``unmended`` maps each node that was still not repaired by then to a description of its damage.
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
    """Check that enough operations of the testbed's own clients succeeded for the run to be meaningful.

    These clients send many operations, so this check is stricter than ``acknowledged``. Even a short run needs a
    minimum number of successes, which is at most SUCCESSES_MIN. At least one success must be a write. ``events`` is the
    history up to the moment when the clients stopped.
    """
    check = acknowledged(succeeded, asked, least=max(1, min(SUCCESSES_MIN, asked // 4)))
    changed = any(event.type is EventType.OK and not only_reads(event) for event in events)
    if check.validity is Validity.VALID and not changed:
        return Check(name=WORK, validity=Validity.UNKNOWN, sentence="only reads succeeded, so nothing could be lost")
    if check.validity is Validity.VALID and (unanswered := _unanswered(events)):
        return Check(name=WORK, validity=Validity.UNKNOWN, sentence="; ".join(unanswered))
    if check.validity is Validity.UNKNOWN and (errors := Counter(event.error for event in events if event.error)):
        return replace(check, sentence=f"{check.sentence}; the commonest error was {errors.most_common(1)[0][0]}")
    return check


def _unanswered(events: Sequence[Event]) -> list[str]:
    """Return a message for each type of operation, such as ``cas``, that was tried often but never got an answer.

    An answer is a success or a compare-and-set mismatch. If nearly all operations fail, a rarely used type may get no
    answer by chance. To rule that out, take the lowest ratio of answers to attempts among the types that got answers. A
    type is reported only if, at that ratio, its attempts should have got at least SUCCESSES_MIN answers.
    """
    ends = [event for event in events if event.type is not EventType.INVOKE]
    tries = Counter(event.f for event in ends)
    answers = Counter(event.f for event in ends if event.type is EventType.OK or event.error == CAS_MISMATCH)
    share = min(answers[f] / tries[f] for f in answers)
    sentences = []
    for f, count in tries.items():
        if f not in answers and count >= TRIES_MIN and count * share >= SUCCESSES_MIN:
            error = Counter(event.error for event in ends if event.f == f).most_common(1)[0][0]
            sentences.append(f"{f} was not tested, since none of {count} tries succeeded (commonest error: {error})")
    return sentences


def only_reads(event: Event) -> bool:
    is_steps = event.f == "txn" and isinstance(event.value, list)
    return all(step[0] == "r" for step in event.value) if is_steps else event.f in ("read", "scan")


def harmed(due: int, fired: int) -> Check:
    """Check that at least half of the planned faults had an effect. If not, the check's result is "unknown".

    ``due`` is the number of planned faults, and ``fired`` is the number that had an effect. If most had none, the run
    did not test what its plan intended. A few ineffective faults, for example because no node was available, pass this
    check. They are reported separately, as a failed assumption of the run.
    """
    if not due:
        return not_applicable(HARM, "no fault was due")
    if 2 * fired >= due:
        sentence = "not every fault fired, but enough did for a verdict" if fired < due else ""
        return Check(name=HARM, validity=Validity.VALID, sentence=sentence, detail={"due": due, "fired": fired})
    sentence = f"only {fired} of {due} faults fired, so what they were to test was not tested"
    return Check(name=HARM, validity=Validity.UNKNOWN, sentence=sentence)


def listed(names: Sequence[str]) -> str:
    """Join the first few names with commas, and count the rest."""
    more = f" and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return ", ".join(names[:SHOWN_MAX]) + more
