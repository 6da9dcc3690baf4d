"""Selects operations from the history that help the reader of a report to find the cause of a violation.

A checker's own evidence is often not enough. A minimal sub-history proves a violation, but may omit the write that
caused it, and does not show which nodes were followers. Some checks give no sub-history at all.
"""

from bisect import bisect_right
from itertools import islice
from math import inf

from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Check, Validity
from dkv_harness.report import summary
from dkv_harness.report.operations import READS, answered, describe, shown
from dkv_harness.report.recording import Recording

ONSET = "onset_s"
"""A key in a check's ``detail`` dict that marks a lasting problem, such as a cluster that stopped serving.

If the key is present, the check's time is when the problem started.
"""
STALLED = "stalled_nodes"
"""A key in a check's ``detail`` dict. Its value lists the nodes that have served no request since the problem began."""
SHOWN_MAX = 8
VIOLATIONS_MAX = 10
"""The maximum number of violations for which related operations are collected.

Each costs one pass over the history, and a history may have a violation for each of its keys.
"""
GROWING = ("append", "set")
"""The checker's data models in which a value only ever gains elements."""
FORWARDING = "A follower forwards a write to its leader, so a wrong write may be the fault of either node."


def related_operations(recording: Recording, check: Check) -> list[str]:
    """Return lines on the operations that may explain a violation.

    They are the last writes to the violation's key. For a lasting problem, the first failures since it began follow.
    """
    violations = (each for each in recording.verdict.checks if each.validity is Validity.INVALID)
    if check not in islice(violations, VIOLATIONS_MAX):
        return []
    operations = _on_key(recording, check)
    operations += [each for each in _first_failures(recording, check) if each not in operations]
    roles = [_role(recording, operation) for operation in operations]
    lines = [*map(_line, operations, roles)]
    if recording.header.workload in GROWING and (lacking := _lacking(check)):
        lines.append(lacking)
    if recording.header.system == "dkv":
        of_writes = (role for each, role in zip(operations, roles, strict=True) if each.known and each.f not in READS)
        if any("follower" in role for role in of_writes):
            lines.append(FORWARDING)
    return lines


def _on_key(recording: Recording, check: Check) -> list[Operation]:
    """Return the operations of the check's sub-history, plus the last earlier writes to the same key.

    Writes that certainly had no effect are left out. If that leaves none, the key's last operations are returned.
    """
    if check.key is None:
        return []
    until_s = inf if check.time_s is None else check.time_s
    earlier = [each for each in recording.operations if each.invoke_s <= until_s and _touches(each, check.key)]
    writes = [each for each in earlier if each.f not in READS and each.type != "fail"][-SHOWN_MAX:]
    writes = writes or earlier[-SHOWN_MAX:]
    proof = {(each.process, each.invoke_s) for each in summary.story(check)}
    return [each for each in earlier if each in writes or (each.process, each.invoke_s) in proof]


def _touches(operation: Operation, key: str) -> bool:
    """Whether the operation is on ``key``, or is a transaction with a step that changes it."""
    steps = operation.value if operation.f == "txn" and isinstance(operation.value, list | tuple) else ()
    changed = [step[1] for step in steps if isinstance(step, list | tuple) and len(step) > 1 and step[0] != "r"]
    return operation.key == key or key in changed


def _lacking(check: Check) -> str:
    """For a wrong read of a list or set, return a sentence that names the missing elements. Otherwise return "".

    The missing elements are those that an earlier read returned. The reader could not find them otherwise, because the
    report truncates long values.
    """
    proof = summary.story(check)
    wrong = summary.culprit(check, proof)
    lists = [each for each in proof if each.f in READS and isinstance(each.result, list | tuple)]
    if wrong is None or wrong not in lists or wrong is lists[0]:
        return ""
    missing = [element for element in lists[0].result if element not in wrong.result]
    if not missing:
        return ""
    return f"The read at {wrong.invoke_s:.3f} s lacks {shown(missing)} of the read at {lists[0].invoke_s:.3f} s."


def _first_failures(recording: Recording, check: Check) -> list[Operation]:
    """Return the first failed operations at the stalled nodes since the problem began.

    There is one for each combination of node, kind of operation and error.
    """
    if STALLED not in check.detail or check.time_s is None:
        return []
    first: dict[tuple[str | None, str, str | None], Operation] = {}
    for each in recording.operations:
        if each.invoke_s >= check.time_s and not answered(each) and each.node in (None, *check.detail[STALLED]):
            first.setdefault((each.node, each.f, each.error), each)
    return [*first.values()][:SHOWN_MAX]


def _role(recording: Recording, operation: Operation) -> str:
    """Return the role of the operation's node at the last poll before it began, or "" if that is unknown."""
    end = bisect_right(recording.samples, operation.invoke_s, key=lambda sample: sample.time_s)
    sample = next((each for each in reversed(recording.samples[:end]) if each.node == operation.node), None)
    if sample is None:
        return ""
    if len(sample.replicas) > 1:
        groups: dict[str, list[str]] = {}
        for replica in sample.replicas:
            groups.setdefault(replica.role, []).append(str(replica.group))
        return "; ".join(f"{role} in group {', '.join(numbers)}" for role, numbers in groups.items())
    if sample.role == "follower" and sample.leader:
        return f"follower of {sample.leader}"
    return sample.role


def _line(operation: Operation, role: str) -> str:
    end = "?" if operation.return_s is None else f"{operation.return_s:.3f}"
    node = f"{operation.node} ({role})" if role else operation.node
    outcome = "unknown" if operation.type == "info" else operation.type
    parts = (f"{operation.invoke_s:.3f} to {end} s", node, operation.key, describe(operation), outcome, operation.error)
    return "  ".join(str(part) for part in parts if part)
