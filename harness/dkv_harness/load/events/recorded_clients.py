"""A few clients that run alongside the load and record their operations for a linearizability check.

The checker is that of ``dkv-harness chaos``. The clients run in a separate process, so that checking never delays the
load generator. That process works until its input ends, then reads every key once more, and sends one ``Judged``.
"""

from __future__ import annotations

import asyncio
import random
import shlex
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from dkv_harness.checker import checker
from dkv_harness.cluster.access import security
from dkv_harness.cluster.acts import Act
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.child_process import ChildProcess, Parent
from dkv_harness.errors import HarnessError
from dkv_harness.experiment import checks, files
from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.history import files as history_files
from dkv_harness.history.events import Event, EventType, Header
from dkv_harness.history.records import Check, FaultRecord, Phase, Validity
from dkv_harness.interfaces import Client
from dkv_harness.load.events.by_hand import ends_s
from dkv_harness.report import files as reports
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Node
from dkv_harness.systems.clients.adapted_client import AdaptedClient
from dkv_harness.systems.clients.dkv_client import DkvClient
from dkv_harness.workloads.operations import Known, perform
from dkv_harness.workloads.random_clients import CLIENTS, WORKLOAD, RandomClients
from dkv_harness.workloads.recorder import Recorder

PAUSE_S = 0.2
"""A client's pause between operations. Together the clients make 30 per second, which hardly adds to the load."""
OPERATIONS_PER_KEY = 6
"""After this many operations the clients move on to a new key. With a single key, a later write would hide a lost one
from the final reads.
"""
SHARES = {"read": 0.4, "write": 0.6}
TIMEOUTS_S = (5.0, 5.0, 0.3)
"""The clients' timeouts. As in ``chaos``, every third client gives up long before an election is over."""
UNREAD_S = 15.0
VERDICT_S = 120.0
"""The final reads give up when none has succeeded for UNREAD_S. VERDICT_S is the timeout for the process's verdict."""


class Judged(msgspec.Struct):
    """The verdict on the recorded clients. If it is a violation, ``events`` is their history since ``began_s``."""

    check: Check
    events: list[Event] = []
    began_s: float = 0.0


class Job(msgspec.Struct):
    """The cluster of the clients. ``nodes`` is empty unless the system is not dkv."""

    run_dir: str
    system: str
    nodes: Sequence[Node]
    import_paths: list[str]
    """Where Locust finds modules, since a user's adapter may lie beside the locustfile."""
    clock_origin_s: float


class RecordedClients:
    """Starts the process, and waits until it is ready. If it fails, the verdict says why."""

    def __init__(self, run_dir: RunDir, system: str, nodes: Sequence[Node]) -> None:
        self._child = ChildProcess(
            "their process", _work, Job(str(run_dir.path), system, nodes, sys.path, CLOCK.origin_s)
        )
        self._failure = ""
        try:
            self._child.receive(str)
        except HarnessError as error:
            self._failure = str(error)

    def begin(self) -> None:
        """Have the clients begin. Call it once."""
        if not self._failure:
            self._child.send("begin")

    def verdict(self) -> Judged:
        """Stop the clients, wait for the final reads and the checker, and return the result."""
        self._child.close_input()
        try:
            return unjudged(self._failure) if self._failure else self._child.receive(Judged, VERDICT_S)
        except HarnessError as error:
            return unjudged(str(error))
        finally:
            self._child.end()


def unjudged(why: str) -> Judged:
    return Judged(_check(Validity.UNKNOWN, why))


def keep(path: Path, judged: Judged, system: str, acts: Sequence[Act]) -> Path:
    """Write a history that is not linearizable as ``chaos`` does, and return its page. Raises OSError and Refused."""
    path.mkdir(parents=True, exist_ok=True)
    history_files.write(path / files.HISTORY, Header(workload=WORKLOAD, system=system), judged.events)
    (path / files.MANIFEST).write_bytes(msgspec.json.encode({"again": f"dkv-harness check {shlex.quote(str(path))}"}))
    (path / files.VERDICT).write_bytes(msgspec.json.encode(checks.verdict([judged.check], (), {})))
    (path / files.FAULTS).write_bytes(msgspec.json.Encoder().encode_lines(_faults(acts, judged)))
    return reports.write(path)


def _faults(acts: Sequence[Act], judged: Judged) -> Iterator[FaultRecord]:
    ends = ends_s(acts)
    for number, act in enumerate(acts, 1):
        for phase, at_s in ((Phase.INJECT, act.began_s), (Phase.HEAL, ends[act])):
            time_s = min(at_s - judged.began_s, judged.events[-1].time_s)
            yield FaultRecord(fault=number, kind=act.verb, phase=phase, began_s=time_s, ended_s=time_s, nodes=act.nodes)


def _check(validity: Validity, sentence: str) -> Check:
    return Check(name=checker.NAME, validity=validity, sentence=sentence)


async def record_and_judge(make_client: Callable[[float], Client], wait_for_end: Callable[[], object]) -> Judged:
    """Run the clients until the blocking function ``wait_for_end`` returns, then check their history.

    ``make_client`` creates a client with the given timeout.
    """
    events = list[Event]()
    began_s = time.monotonic()
    prefix = f"load-check-{uuid.uuid4().hex[:8]}-"
    recorder = Recorder(lambda: time.monotonic() - began_s, (events.append,))
    known = Known()
    clients = RandomClients(
        recorder, known, make_client, lambda number, _: f"{prefix}{number // OPERATIONS_PER_KEY}", SHARES, PAUSE_S
    )
    async with clients.running(TIMEOUTS_S):
        await asyncio.to_thread(wait_for_end)
    unread = [*{event.key: None for event in events if event.key}]

    async def read_keys() -> None:
        client = make_client(TIMEOUTS_S[0])
        actor = recorder.actor()
        until_s = time.monotonic() + UNREAD_S
        while unread and time.monotonic() < until_s:
            key = unread.pop()
            if await perform(PlannedOperation(0.0, 0, "read", key, ""), WORKLOAD, client, actor, known) is EventType.OK:
                until_s = time.monotonic() + UNREAD_S
            else:
                unread.append(key)
                await asyncio.sleep(PAUSE_S)
        await client.close()

    await asyncio.gather(*(read_keys() for _ in range(CLIENTS)))
    check = _judge(events, len(unread))
    return Judged(check, events if check.validity is Validity.INVALID else [], CLOCK.origin_s + began_s)


def _judge(events: Sequence[Event], unread: int) -> Check:
    fed = checker.fed(events, WORKLOAD)
    judgement = fed.verdict()
    first = checker.checks(judgement, checker.explanations(fed, judgement))[0]
    writes = sum(event.type is EventType.OK and event.f == "write" for event in events)
    if first.validity is not Validity.VALID:
        return first
    if unread:
        return _check(Validity.UNKNOWN, f"{unread:,} keys could not be read in the end; does a majority still run?")
    if not writes:
        return _check(Validity.UNKNOWN, "none of their writes was acknowledged")
    return _check(Validity.VALID, f"linearizable, and none of {writes:,} acknowledged writes was lost")


def _client_maker(run_dir: RunDir, system: str, nodes: Sequence[Node]) -> Callable[[float], Client]:
    if nodes:
        adapter = registry.find(system)()
        return lambda timeout_s: AdaptedClient(adapter, nodes, random.sample(nodes, len(nodes)), timeout_s)

    def of_dkv(timeout_s: float) -> Client:
        roster = run_dir.load()
        names = {node.rest: node.name for node in roster.nodes} if roster else {}
        return DkvClient([*names], timeout_s, lambda rest: names.get(rest, rest), security.credentials(run_dir))

    return of_dkv


def _work(job: Job, parent: Parent) -> None:
    sys.path += job.import_paths
    CLOCK.pin(job.clock_origin_s)
    make_client = _client_maker(RunDir(Path(job.run_dir)), job.system, job.nodes)
    parent.send("ready")
    parent.receive(object)
    parent.send(asyncio.run(record_and_judge(make_client, lambda: parent.receive(object))))
