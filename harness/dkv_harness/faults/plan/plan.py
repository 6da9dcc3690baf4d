"""The files of a run's plan, plan.json and operations.jsonl, and the ways to shrink a plan.

The same seed gives the same bytes. plan.json has the digest of operations.jsonl, so that a replay knows that it runs
the same operations. Times count from the start of the clients' work, and are rounded to milliseconds.
"""

import hashlib
import re
from collections.abc import Collection, Sequence
from typing import Any

import msgspec

from dkv_harness.errors import UsageError
from dkv_harness.faults.fault import FAILOVER_S, Fault, milli
from dkv_harness.faults.plan.steps import Episodes
from dkv_harness.faults.plan.workloads import CLIENT, WORKLOADS, Workload
from dkv_harness.history.text import NoText, clean

FORMAT = "dkv-plan"
VERSION = 1
DEFAULTS_EVERY = "default_clients_every"
"""The key in ``Plan.mix`` whose value ``n`` means that every n-th client has default settings (``has_defaults``)."""
ROUGH_EVERY = "rough_callers_every"
"""The key in ``Plan.mix`` whose value ``n`` means that every n-th client is a rough caller (``is_rough``).

Such a client uses plain HTTP and breaks connections off. A plan without this key has none.
"""
SINGLE_TRIES_EVERY = "single_tries_every"
"""The key in ``Plan.mix`` whose value ``n`` means that every n-th client sends no request ids and never retries.

See ``Plan.tries_once``.
"""
BESIDE = "workloads_beside"
"""The key in ``Plan.mix`` that lists the workloads whose own clients run beside those of ``Plan.workload``."""
IDLE_FAULTS = "idle_faults"
"""The key in ``Plan.mix`` that is present if the run ends with an idle phase.

Its value lists the kinds of faults that are injected during that phase.
"""
HISTORY_CHANGES = "history_changes"
"""The key in ``Plan.mix`` that is present if the nodes should keep only so many changes for watches.

It is dkv's setting of that name. It is not in ``Plan.settings``, since a replay may use nodes that lack it.
"""
TRIAL = "trial"
"""The key in ``Plan.mix`` that is present if the workload ``replies`` runs only the trial of that name."""
EPISODES = "episodes"
"""The key under which ``Plan.mix`` stores a run's ``Episodes`` (steps that interrupt Raft activities).

A plan that has this key has no timed ``faults``.
"""
STEP_S = 1.5
"""The usual duration of one ``Step`` in a run of episodes, including its share of the time for healing."""


class PlannedOperation(msgspec.Struct, frozen=True, array_like=True):
    """A planned client operation, stored as one line of operations.jsonl: ``[0.013, 2, "write", "k4", "v7"]``.

    ``time_s`` is when it should begin. ``value`` is what is written, appended or added, the amount of an increment, or
    None for a read or delete. The expected version of a compare-and-set is not planned. At run time, it is the last
    version that the clients have seen.
    """

    time_s: float
    client: int
    f: str
    key: str
    value: str | int | None = None


class Operations(msgspec.Struct, frozen=True, kw_only=True):
    """The number of operations in operations.jsonl, and the file's digest."""

    count: int
    sha256: str


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The content of plan.json.

    The clients work for ``duration_s``, and all faults are healed ``quiet_s`` before the end. ``settings`` are those of
    the nodes. ``mix`` describes the weights and rates that the seed drew, mainly for a human reader. ``origin`` names
    the plan from which this one was shrunk.
    """

    format: str = FORMAT
    version: int = VERSION
    seed: int
    system: str
    nodes: int
    workload: str
    duration_s: float
    quiet_s: float
    clients: int
    rate: float
    timeout_s: float
    settings: dict[str, int | str]
    mix: dict[str, Any]
    faults: tuple[Fault, ...]
    operations: Operations
    origin: str = ""

    @property
    def is_steady(self) -> bool:
        """Whether the faults come one at a time, at a fixed interval that the user asked for."""
        return "every_s" in self.mix

    @property
    def episodes(self) -> Episodes | None:
        return msgspec.convert(self.mix[EPISODES], Episodes, strict=False) if EPISODES in self.mix else None

    @property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of fault that the run may inject."""
        episodes = self.episodes
        return episodes.kinds if episodes else tuple(dict.fromkeys(fault.kind for fault in self.faults))

    @property
    def workloads(self) -> tuple[str, ...]:
        """The names of all workloads in the run: the main workload first, then any that run alongside it."""
        return (self.workload, *self.mix.get(BESIDE, ()))

    @property
    def model(self) -> str:
        """The name of the checker's model that judges the workload."""
        return self.work.model

    @property
    def work(self) -> Workload:
        """The ``Workload`` object for the name in ``self.workload``."""
        return WORKLOADS[self.workload]

    def has(self, workload: Workload) -> bool:
        return workload.name in self.workloads

    def has_defaults(self, client: int) -> bool:
        """Whether the client of this number uses dkv's Python clients with their default settings."""
        every = 1 if self.work is CLIENT else self.mix.get(DEFAULTS_EVERY)
        return every is not None and client % int(every) == 0

    def is_rough(self, client: int) -> bool:
        """Whether the client with this number is a *rough caller*: it uses plain HTTP and deliberately aborts
        connections.
        """
        every = self.mix.get(ROUGH_EVERY)
        return every is not None and client % int(every) == 0

    def tries_once(self, client: int) -> bool:
        """Whether the client with this number never retries a request.

        Such clients are needed because a successful retry would hide that a node wrongly reported a write as refused.
        """
        every = self.mix.get(SINGLE_TRIES_EVERY)
        return every is not None and client % int(every) == 1


def to_json(plan: Plan) -> bytes:
    """Encode a plan canonically: with sorted keys, fixed indentation and a final newline."""
    return msgspec.json.format(msgspec.json.encode(plan, order="sorted"), indent=1) + b"\n"


def from_json(data: bytes) -> Plan:
    """Decode a plan, in any supported text encoding. Raises UsageError if it is not a plan of this version."""
    try:
        plan = msgspec.json.decode(clean(data), type=Plan, strict=False)
        if (episodes := plan.episodes) is not None:
            plan = with_episodes(plan, episodes)
    except (msgspec.DecodeError, NoText) as error:
        raise UsageError(f"this is not a valid plan of a chaos run: {error}") from None
    if (plan.format, plan.version) != (FORMAT, VERSION):
        raise UsageError(f"the plan has the format {plan.format} {plan.version}: this testbed reads {FORMAT} {VERSION}")
    if unknown := [name for name in plan.workloads if name not in WORKLOADS]:
        raise UsageError(f"the plan has the unknown workload {unknown[0]!r}: this testbed has {', '.join(WORKLOADS)}")
    faults = [msgspec.structs.replace(fault, parameters=_numbers(fault.parameters)) for fault in plan.faults]
    settings = {name: int(value) if str(value).isdecimal() else value for name, value in plan.settings.items()}
    return msgspec.structs.replace(plan, faults=tuple(faults), settings=settings)


def with_episodes(plan: Plan, episodes: Episodes) -> Plan:
    return msgspec.structs.replace(plan, mix=plan.mix | {EPISODES: msgspec.to_builtins(episodes)})


def with_trial(plan: Plan, name: str) -> Plan:
    return msgspec.structs.replace(plan, mix=plan.mix | {TRIAL: name})


def _numbers(parsed: Any) -> Any:
    """Convert numeric strings back into numbers, anywhere in a JSON value. An editor may have put them in quotes."""
    if isinstance(parsed, dict):
        return {name: _numbers(value) for name, value in parsed.items()}
    if isinstance(parsed, list):
        return [_numbers(value) for value in parsed]
    if isinstance(parsed, str) and re.fullmatch(r"-?\d+(\.\d+)?", parsed):
        return float(parsed) if "." in parsed else int(parsed)
    return parsed


def to_lines(operations: Sequence[PlannedOperation]) -> bytes:
    """Encode the content of operations.jsonl."""
    return msgspec.json.Encoder().encode_lines(operations)


def from_lines(data: bytes, expected: Operations) -> list[PlannedOperation]:
    """Decode operations.jsonl, in any supported text encoding. Raises UsageError if its digest is not ``expected``."""
    try:
        operations = msgspec.json.Decoder(PlannedOperation, strict=False).decode_lines(clean(data))
    except (msgspec.DecodeError, NoText) as error:
        raise UsageError(f"operations.jsonl cannot be read: {error}") from None
    if digest(data) != expected.sha256 != digest(to_lines(operations)):
        raise UsageError("operations.jsonl is not the one that plan.json names: its digest differs")
    return operations


def described(operations: Sequence[PlannedOperation]) -> Operations:
    """Return the number and the digest of the operations."""
    return Operations(count=len(operations), sha256=digest(to_lines(operations)))


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


# ---- shrinking a plan
# Faults keep their numbers, and so their random streams. The remaining operations keep their times.


Pair = tuple[Plan, list[PlannedOperation]]
QUIET_S = 0.5


def with_faults(pair: Pair, numbers: Collection[int]) -> Pair:
    """Return the plan with only the faults of these numbers."""
    plan, operations = pair
    kept = tuple(fault for fault in plan.faults if fault.number in numbers)
    return msgspec.structs.replace(plan, faults=kept), operations


def with_steps(pair: Pair, numbers: Collection[int]) -> Pair:
    """Return a copy of the plan that keeps only the steps with these ``numbers``.

    It is for a plan of episodes (steps that interrupt Raft activities). The copy runs all its steps, without a time
    limit.
    """
    plan, operations = pair
    episodes = plan.episodes
    assert episodes is not None, "the plan has no steps"
    kept = tuple(step for step in episodes.steps if step.number in numbers)
    end_s = len(kept) * STEP_S
    if operations:  # The load should last as long as the steps. A timed plan has more steps than were run.
        share = 1 if episodes.is_timed else 2 * len(kept) / len(episodes.steps)
        end_s = max(end_s, share * plan.duration_s)
    plan = with_episodes(plan, msgspec.structs.replace(episodes, steps=kept, is_timed=False))
    return until((plan, operations), end_s)


def with_durations(pair: Pair, durations_s: dict[int, float]) -> Pair:
    """Return the plan with new durations for the faults of these numbers."""
    plan, operations = pair
    faults = tuple(
        _ended(msgspec.structs.replace(fault, duration_s=lasts_s), fault.start_s + lasts_s)
        if (lasts_s := durations_s.get(fault.number)) is not None
        else fault
        for fault in plan.faults
    )
    return msgspec.structs.replace(plan, faults=faults), operations


def until(pair: Pair, end_s: float) -> Pair:
    """Return the plan cut off at ``end_s``: nothing begins later, and all faults are healed by then."""
    plan, operations = pair
    end_s = milli(min(end_s, plan.duration_s))
    faults = tuple(_ended(fault, end_s) for fault in plan.faults if fault.start_s < end_s)
    kept = [operation for operation in operations if operation.time_s < end_s]
    return _with_operations(
        msgspec.structs.replace(plan, faults=faults, duration_s=end_s, quiet_s=min(QUIET_S, plan.quiet_s)), kept
    )


def with_clients(pair: Pair, clients: Collection[int]) -> Pair:
    """Return the plan with only these clients' operations, and a rate that is lower in proportion."""
    plan, operations = pair
    kept = [operation for operation in operations if operation.client in clients]
    rate = milli(plan.rate * len(clients) / plan.clients)
    return _with_operations(msgspec.structs.replace(plan, clients=len(clients), rate=rate), kept)


def clients_of(operations: Sequence[PlannedOperation]) -> list[int]:
    """Return the clients that have at least one operation."""
    return sorted({operation.client for operation in operations})


def _ended(fault: Fault, end_s: float) -> Fault:
    left_s = milli(end_s - fault.start_s)
    parameters = dict(fault.parameters)
    if FAILOVER_S in parameters:
        parameters[FAILOVER_S] = min(parameters[FAILOVER_S], left_s)
    return msgspec.structs.replace(fault, duration_s=min(fault.duration_s, left_s), parameters=parameters)


def _with_operations(plan: Plan, operations: list[PlannedOperation]) -> Pair:
    return msgspec.structs.replace(plan, operations=described(operations)), operations
