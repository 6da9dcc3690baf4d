"""``RecordedClient`` gives a user's test the clients of ``dkv.client``, and records their operations in the history.

dkv's compare-and-set takes an expected revision, but the checker needs an expected value. The value is known if a
recorded client has seen that revision. A compare-and-set with any other revision cannot be checked, and is refused.

The clients spread their reads over all nodes. Under a test's light load, all reads would otherwise go to the leader,
and faults at followers would go untested.

Invariant: a process number, which identifies a client in the history, is never used again after an unknown outcome.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from dkv import client as users
from dkv.client import AsyncClient, Client, Item
from dkv_harness.errors import UsageError
from dkv_harness.history.events import Event, EventType
from dkv_harness.workloads.frozen_time import check_clock, check_loop_clock
from dkv_harness.workloads.recorder import Recorder

OPERATIONS = {"get": "read", "set": "write", "delete": "delete"}
SHARED = (
    "two threads use this recorded client at once, and a history cannot show that: call `cluster.client()` in each "
    "thread"
)
UNRECORDED = (
    "A writer that was not recorded may be the cause, since {why}. Only the clients of `cluster.client()` and "
    "`cluster.async_client()` are recorded: let every other writer use keys that these clients do not touch"
)


class RecordedClient:
    """Makes dkv clients whose operations are recorded. ``name_of`` gives the name of the node at ``host:port``."""

    def __init__(self, recorder: Recorder, name_of: Callable[[str], str]) -> None:
        self._recorder = recorder
        self._name_of = name_of
        self._clock = recorder.clock
        self._processes = recorder.processes
        self._values: dict[tuple[str, int], str] = {}
        self._lock = threading.Lock()
        self.members: tuple[str, ...] = ()
        """The addresses of the cluster's members after the test's latest membership change."""
        self._imported: dict[str, Item] = {}
        self.import_processes: set[int] = set()
        """The process numbers under which the history has the imported values. They are no clients of the test."""

    def note_imported(self, items: Mapping[str, Item]) -> None:
        """Take the keys that the store had before the test. A key enters the history when a client first uses it."""
        self._imported = {**items}

    def client(
        self, addresses: list[str], timeout_s: float, token: str | None = None, ca: Path | None = None
    ) -> Client:
        """Make a client for one thread. Its reads are linearizable and its operations are recorded."""
        made: Client
        using: dict[int, int] = {}
        """The thread that has an operation under way, by the operation's process number."""

        def hear(event: users.Event) -> None:
            thread = threading.get_ident()
            if event.type is users.EventType.INVOKE:
                check_clock()
                self._tell_members(made)
                if using.setdefault(event.process, thread) != thread:
                    raise UsageError(SHARED)
            try:
                self.hear(event)
            except UsageError:
                using.pop(event.process, None)
                raise
            if event.type is users.EventType.INFO:
                made.process = next(self._processes)
            if event.type is not users.EventType.INVOKE:
                using.pop(event.process, None)

        made = Client(
            addresses,
            timeout_s,
            history=hear,
            process=next(self._processes),
            clock=self._clock,
            token=token,
            ca=ca,
            spread_reads=True,
        )
        return made

    def async_client(
        self, addresses: list[str], timeout_s: float, token: str | None = None, ca: Path | None = None
    ) -> AsyncClient:
        """Make a recorded client for asyncio. Tasks may share it, so each operation gets its own process number."""
        made: AsyncClient

        def hear(event: users.Event) -> None:
            if event.type is users.EventType.INVOKE:
                check_loop_clock()
                self._tell_members(made)
                made.process = next(self._processes)
            self.hear(event)

        made = AsyncClient(
            addresses,
            timeout_s,
            history=hear,
            process=next(self._processes),
            clock=self._clock,
            token=token,
            ca=ca,
            spread_reads=True,
        )
        return made

    def _tell_members(self, client: Client | AsyncClient) -> None:
        """Add the current members' addresses to the nodes that ``client`` knows.

        A client normally learns the members from replies, so an idle client would lose the cluster if all the nodes
        that it knows were replaced.
        """
        for address in self.members:
            client._session.nodes.admit(address)

    def hear(self, event: users.Event) -> None:
        """Record a client's event, from any thread. Raises UsageError for an operation that no model can check."""
        with self._lock:
            translated = self._translated(event)
            if event.key in self._imported:
                self._record_import(self._imported.pop(event.key), event.time_s)
            self._recorder.tell(translated)

    def _record_import(self, item: Item, time_s: float) -> None:
        """Record an imported value as a write just before its key's first operation.

        A TTL becomes a delete with an unknown outcome, which may take effect at any time.
        """
        process = next(self._processes)
        self.import_processes.add(process)

        def record(f: str, value: object, outcome: EventType) -> None:
            for kind in (EventType.INVOKE, outcome):
                self._recorder.tell(Event(process=process, type=kind, f=f, key=item.key, value=value, time_s=time_s))

        record("write", item.value, EventType.OK)
        if item.ttl is not None:
            record("delete", None, EventType.INFO)

    def _translated(self, event: users.Event) -> Event:
        if event.f not in OPERATIONS or event.key is None or (event.f == "delete" and event.cas is not None):
            raise UsageError(
                f"a {event.f} like this one cannot be judged: use get, set (also with cas) and plain delete"
            )
        f = OPERATIONS[event.f]
        value = event.value
        if event.f == "set" and event.cas is not None:
            f = "cas"
            value = [self._expected(event.key, event.cas), event.value]
        ended_ok = event.type is users.EventType.OK
        if ended_ok and event.revision and isinstance(event.value, str):
            self._values[event.key, event.revision] = event.value
        if event.f != "set" and not ended_ok:
            value = None
        return Event(
            process=event.process,
            type=EventType(event.type),
            f=f,
            key=event.key,
            value=value,
            time_s=event.time_s,
            node=None if event.node is None else self._name_of(event.node),
            error=event.error,
        )

    def _expected(self, key: str, revision: int) -> str | None:
        if revision == 0:
            return None
        if (key, revision) not in self._values:
            raise UsageError(
                f"cannot record a cas of {key!r} on revision {revision}, which no recorded client has seen: read the "
                "key through a recorded client first"
            )
        return self._values[key, revision]


def unrecorded_writer(events: Sequence[Event], key: str | None, *, addresses_known: bool) -> str:
    """Return a hint if the violation on ``key`` may be caused by a client whose operations were not recorded, else "".

    There are two signs of such a client. One is a read of a value that no recorded client wrote. The other is that the
    test has asked for the nodes' addresses (``addresses_known``), and so could have made its own client. The second
    sign is needed because an unrecorded delete leaves no unknown value behind.
    """
    own = [event for event in events if event.key == key]
    written = [event.value[1] if event.f == "cas" else event.value for event in own if event.type is EventType.INVOKE]
    read = [event.value for event in own if event.type is EventType.OK and event.f == "read"]
    if any(value is not None and value not in written for value in read):
        return UNRECORDED.format(why="no recorded client wrote what was read")
    return UNRECORDED.format(why="the test took `cluster.addresses`") if addresses_known else ""
