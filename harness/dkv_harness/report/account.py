"""A run in a few plain sentences: what the clients did, which faults took effect, and what that shows. Pure."""

from collections import Counter
from collections.abc import Sequence

from dkv.notation import counted
from dkv_harness.history.records import Validity
from dkv_harness.report import summary
from dkv_harness.report.evidence import ONSET
from dkv_harness.report.operations import client_rows
from dkv_harness.report.recording import Recording
from dkv_harness.report.statistics import Band

LISTED_MAX = 6
OPERATIONS = {
    "read": "read",
    "write": "write",
    "cas": "compare-and-set",
    "delete": "delete",
    "append": "append",
    "add": "addition",
    "increment": "increment",
    "txn": "transaction",
    "scan": "scan",
    "transfer": "transfer",
}
"""The noun for each kind of operation. Any other kind is shown by its own name."""
LINEARIZABILITY = ("linearizability", "linearizable")
FAILED_REPLIES = "failed replies"


def sentences(recording: Recording) -> list[str]:
    tried = sum(check.detail.get("tried", 0) for check in recording.verdict.checks if check.name == FAILED_REPLIES)
    faults = (_faults_at_violation(recording), _faults(recording, tried))
    return [*filter(None, (_work(recording), _trials(tried), *faults, _meaning(recording, tried)))]


def _work(recording: Recording) -> str:
    operations = recording.operations
    if not operations:
        return ""
    planned = recording.verdict.statistics.get("clients")
    if isinstance(planned, int):
        who = f"{counted(planned, 'client')} and the testbed's own checks" if planned else "The testbed"
    else:
        who = counted(len(set(client_rows(operations).values())), "client")
    kinds = Counter(operation.f for operation in operations).most_common()
    counts = [counted(count, OPERATIONS[f]) if f in OPERATIONS else f"{count:,} × {f}" for f, count in kinds]
    keys = {operation.key for operation in operations} - {None}
    where = f" on {counted(len(keys), 'key')}" if keys else ""
    return f"{who} made {_listed(counts)}{where}."


def _trials(tried: int) -> str:
    return f"In {counted(tried, 'trial')}, a reply to a Python client was cut, late or lost." if tried else ""


def _faults_at_violation(recording: Recording) -> str:
    """Name the faults that were on at the violation, or else the one that was healed last before it."""
    violation = summary.violation(recording)
    if violation is None or not recording.faults:
        return ""
    check, time_s = violation
    moment = f"At the {'onset of the ' if ONSET in check.detail else ''}violation ({time_s:.2f} s)"
    if active := [band for band in recording.faults if band.is_on_at(time_s)]:
        were = "1 fault was" if len(active) == 1 else f"{len(active)} faults were"
        return f"{moment}, {were} on: {_listed([f'{_named(band)} since {band.began_s:.2f} s' for band in active])}."
    healed = {
        band.healed_s: band
        for band in recording.faults
        if band.healed_s is not None and band.healed_s <= time_s and not band.refusal
    }
    if not healed:
        return f"{moment}, no fault had begun."
    return f"{moment}, no fault was on. The last one, {_named(healed[max(healed)])}, was healed at {max(healed):.2f} s."


def _named(band: Band) -> str:
    return f"{band.kind} {summary.where(band)}".rstrip()


def _faults(recording: Recording, tried: int) -> str:
    """Count the faults that took effect. A run that stops at a violation has not checked its last faults."""
    faults = recording.faults
    if not faults:
        return "No other fault was recorded." if tried else "No fault was recorded."
    undecided = sum(band.fired is None for band in faults)
    unchecked = f"The effect of {counted(undecided, 'fault')} is unknown." if undecided else ""
    if undecided == len(faults):
        return unchecked
    checked = counted(len(faults) - undecided, "checked fault" if undecided else "fault")
    fired = Counter(band.category or band.kind for band in faults if band.fired)
    if not fired:
        return f"Of {checked}, none was seen to take effect. {unchecked}".rstrip()
    categories = [f"{category} ({count})" for category, count in fired.most_common()]
    return f"{fired.total()} of {checked} took effect: {_listed(categories)}. {unchecked}".rstrip()


def _meaning(recording: Recording, tried: int) -> str:
    verdict = recording.verdict
    if violation := summary.violation(recording):
        check = violation[0]
        return f"This must hold, but did not: {check.claim}." if check.claim else ""
    if verdict.validity is not Validity.VALID:
        return "Nothing wrong was found, but the run does not show that the system is right." if verdict.checks else ""
    if not any(check.name in LINEARIZABILITY and not check.why_not_run for check in verdict.checks):
        return ""
    untested = "but no fault of the nodes tested that" if tried else "but no fault tested that"
    scope = "even under these faults" if any(band.fired for band in recording.faults) else untested
    return f"Each answer was one that a single server could have given, {scope}."


def _listed(items: Sequence[str]) -> str:
    if len(items) > LISTED_MAX + 1:
        items = [*items[:LISTED_MAX], f"{len(items) - LISTED_MAX} other kinds"]
    return f"{', '.join(items[:-1])} and {items[-1]}" if items[1:] else items[0]
