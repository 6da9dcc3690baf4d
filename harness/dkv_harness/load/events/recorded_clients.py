"""A few clients that run alongside the load and record their operations for a linearizability check.

The checker is that of ``dkv-harness chaos``. The clients run in a separate process, so that checking never delays the
load generator. That process works until its input ends, and then reads every key once more. During those reads it
reports how many keys it has read, and finally it sends one ``Judged``.
"""

import asyncio
import logging
import random
import shlex
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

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
from dkv_harness.load.events.batched_history import BatchedHistory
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
SHARES = {"read": 0.4, "write": 0.6}
TIMEOUTS_S = (5.0, 5.0, 0.3)
"""The clients' timeouts. As in ``chaos``, every third client gives up long before an election is over."""
UNREAD_S = 15.0
VERDICT_S = 120.0
"""Timeouts for the final pass that reads every key once more after the test.

The pass gives up when no read has succeeded for UNREAD_S. The clients' process is killed after VERDICT_S without
progress. There is no limit on the total time, since the number of keys grows with the length of the test.
"""
PROGRESS_S = 0.5
"""The shortest interval between two reports of progress."""
NOTICE_S = 30.0
"""The interval between log messages during the final reads of all keys, which could otherwise look like a hang."""


class Judged(msgspec.Struct):
    """The result of checking the recorded clients' history for linearizability.

    The history is checked in batches of keys. If a violation was found, ``events`` has the history of the batch that
    contains it. The times in ``events`` count from ``began_s``.
    """

    check: Check
    events: list[Event] = []
    began_s: float = 0.0


class Job(msgspec.Struct):
    """Tells the recording clients' process which cluster to use. ``nodes`` is set only for systems other than dkv."""

    run_dir: str
    system: str
    nodes: Sequence[Node]
    import_paths: list[str]
    """Where Locust finds modules, since a user's adapter may lie beside the locustfile."""
    clock_origin_s: float


class RecordedClients:
    """Controls the child process whose clients record their operations for the linearizability check.

    The constructor starts the process and waits until it is ready. If the process fails, ``verdict`` reports why.
    """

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
            return unjudged(self._failure) if self._failure else self._wait_for_verdict()
        except HarnessError as error:
            return unjudged(str(error))
        finally:
            self._child.end()

    def _wait_for_verdict(self) -> Judged:
        kinds: Any = Judged | int
        logged_s = time.monotonic()
        while True:
            message = self._child.receive(kinds, VERDICT_S)
            if isinstance(message, Judged):
                return message
            if time.monotonic() - logged_s >= NOTICE_S:
                logged_s = time.monotonic()
                logging.getLogger(__name__).info("dkv: the recorded clients have checked %s keys", f"{message:,}")


def unjudged(why: str) -> Judged:
    return Judged(_check(Validity.UNKNOWN, why))


def keep(path: Path, judged: Judged, system: str, acts: Sequence[Act]) -> Path:
    """Save a non-linearizable history in the format of ``dkv-harness chaos``, and return the path of its HTML report.

    Raises OSError and Refused.
    """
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


async def record_and_judge(
    make_client: Callable[[float], Client],
    wait_for_end: Callable[[], object],
    on_progress: Callable[[int], None] = lambda _: None,
) -> Judged:
    """Run the clients until the blocking function ``wait_for_end`` returns, then check their history.

    ``make_client`` creates a client with the given timeout. ``on_progress`` gets the number of final reads so far.
    """
    began_s = time.monotonic()
    history = BatchedHistory(f"load-check-{uuid.uuid4().hex[:8]}-")
    known = Known()

    def record(event: Event) -> None:
        history.add(event)
        known.versions.clear()  # These two would grow with the test, and nothing here reads them.
        recorder.latencies_s.clear()

    recorder = Recorder(lambda: time.monotonic() - began_s, (record,))
    clients = RandomClients(recorder, known, make_client, lambda number, _: history.key_of(number), SHARES, PAUSE_S)
    async with clients.running(TIMEOUTS_S):
        await asyncio.to_thread(wait_for_end)
    readers = [make_client(TIMEOUTS_S[0]) for _ in range(CLIENTS)]
    try:
        check, events = await _judge(history, _FinalReads(recorder, readers, on_progress))
    finally:
        await asyncio.gather(*(reader.close() for reader in readers))
    return Judged(check, events, CLOCK.origin_s + began_s)


class _FinalReads:
    """Reads each key once more at the end of the test, since an early write may be lost much later.

    ``unread`` counts the keys that could not be read.
    """

    def __init__(self, recorder: Recorder, readers: Sequence[Client], on_progress: Callable[[int], None]) -> None:
        self._recorder = recorder
        self._readers = readers
        self._on_progress = on_progress
        self._read = 0
        self._reported_s = time.monotonic()
        self.unread = 0

    async def add_to(self, events: list[Event]) -> None:
        """Read each key that occurs in ``events``, and append those reads to ``events``.

        If a previous call has given up because its reads kept failing, this call reads nothing. It only adds the number
        of keys to ``unread``.
        """
        keys = [*{event.key: None for event in events if event.key}]
        if not self.unread:
            recorder = Recorder(self._recorder.clock, (events.append,), processes=self._recorder.processes)
            await asyncio.gather(*(self._read_keys(keys, reader, recorder) for reader in self._readers))
        self.unread += len(keys)
        self._report_progress()

    async def _read_keys(self, keys: list[str], reader: Client, recorder: Recorder) -> None:
        actor = recorder.actor()
        known = Known()
        until_s = time.monotonic() + UNREAD_S
        while keys and time.monotonic() < until_s:
            key = keys.pop()
            if await perform(PlannedOperation(0.0, 0, "read", key, ""), WORKLOAD, reader, actor, known) is EventType.OK:
                until_s = time.monotonic() + UNREAD_S
                self._read += 1
                self._report_progress()
            else:
                keys.append(key)
                await asyncio.sleep(PAUSE_S)

    def _report_progress(self) -> None:
        if time.monotonic() - self._reported_s >= PROGRESS_S:
            self._reported_s = time.monotonic()
            self._on_progress(self._read)


async def _judge(history: BatchedHistory, final_reads: _FinalReads) -> tuple[Check, list[Event]]:
    """Check the history for linearizability, one batch of keys at a time, and return the result and a list of events.

    The list is the history of the batch with a violation, and is empty if no violation was found.
    """
    undecided: Check | None = None
    writes = 0
    for events in history.batches():
        await final_reads.add_to(events)
        fed = checker.fed(events, WORKLOAD)
        judgement = fed.verdict()
        first = checker.checks(judgement, checker.explanations(fed, judgement))[0]
        if first.validity is Validity.INVALID:
            return first, events
        if first.validity is not Validity.VALID:
            undecided = undecided or first
        writes += sum(event.type is EventType.OK and event.f == "write" for event in events)
    return undecided or _without_violation(writes, final_reads.unread), []


def _without_violation(writes: int, unread: int) -> Check:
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
    parent.send(asyncio.run(record_and_judge(make_client, lambda: parent.receive(object), parent.send)))
