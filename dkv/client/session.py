"""The state of a client between its calls: settings, nodes, and the highest log index that it has seen.

Both clients use it. It does no I/O; the clock and the random generator for ids are passed in.

Invariant: with ``read_your_writes``, every read asks for a state at least as new as the highest index seen before it.
"""

import math
from collections import ChainMap
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any
lazy import random

from msgspec.structs import replace

from dkv.client.access import Access
from dkv.client.history import History, Recording
from dkv.client.kernel.admission import LARGE, LARGE_BYTES, Admission, Queue
from dkv.client.kernel.core import Operation
from dkv.client.kernel.nodes import Nodes, parse_address, parse_addresses
from dkv.client.kernel.probes import Probes
from dkv.client.kernel.retry import Retry, limited
from dkv.client.locking.locks import PAGE_LOCKS, HeldLock, LockState, list_held, read_state
from dkv.client.locking.releases import ReleaseQueue
from dkv.client.observers import Observers, OnCall, program_name
from dkv.client.outages import Health
from dkv.client.requests import arguments, calls, scans
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Command, Kind, Steps
from dkv.client.requests.protocol import Answer, Value, find_rest
from dkv.client.requests.scans import OpenScans, Page, Paging
from dkv.client.requests.steps import Done
from dkv.client.requests.txn import Txn
from dkv.client.transport.lookups import known_ip_addresses
from dkv.client.transport.trust import Trust, file_of, tls_for
from dkv.client.waits import GRACE_S
from dkv.client.watches.watching import MirrorTerms, Watching
from dkv.errors import BadArgument, DkvError, MembershipRefused
from dkv.protocol import client_names
from dkv.slots import HOME, slot_of

PROCESSES_MAX = 1_000_000
"""The range of the Jepsen process numbers that clients in one OS process can use in a recorded history.

To stay unique, a client in a forked child uses ``pid * PROCESSES_MAX`` plus the number that it inherited.
"""

_RENEWAL = Kind.RENEWAL
_OTHER = Kind.OTHER


@dataclass(frozen=True, slots=True)
class Row:
    """A key's value and revision.

    The revision can be passed as ``cas``. Revisions of different keys cannot be compared.

    The other fields are set only if the get asked for ``meta``. ``created`` is the revision at which the key was
    created; it changes if the key is deleted and set again. ``ttl`` is the seconds until the key expires, or None if it
    never does.
    """

    value: Value
    revision: int
    created: int | None = None
    ttl: float | None = None


def process_in(pid: int, process: int) -> int:
    """Return a new Jepsen process number for a client that was forked or unpickled into the OS process ``pid``.

    ``process`` is the client's previous number. The copy needs a different one, so that a history tells the two apart.
    """
    return pid * PROCESSES_MAX + process % PROCESSES_MAX


def row_of(answer: Answer) -> Row | None:
    """Convert a get's answer to a row, or to None if the key is absent."""
    if not answer.found or answer.val is None:
        return None
    return Row(answer.val, answer.revision, answer.created, answer.ttl)


def address_of(nodes: Any, name: str) -> str:
    """Return the address of the node ``name`` from the reply of ``/nodes``. Raises ``MembershipRefused``."""
    address = find_rest(nodes, name)
    if address is None:
        raise MembershipRefused(f"No node is called {name!r}; nothing was changed. See: dkv nodes")
    return address


class Session:
    """Builds a client's calls and operations. It is not thread-safe: the client holds a lock around it."""

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        timeout_s: Duration,
        level: str,
        retry: Retry | None,
        read_your_writes: bool,
        idempotent: bool,
        history: History | None,
        process: int,
        clock: Callable[[], float],
        rng: random.Random,
        token: str | None = None,
        ca: Trust = None,
        spreads_reads: bool = False,
        name: str | None = None,
        on_call: OnCall | None = None,
    ) -> None:
        self.name = program_name() if name is None else arguments.text("name", name)
        self.agent = client_names.encode_name(self.name)
        self.observers = Observers(on_call)
        given = [addresses] if isinstance(addresses, str) else list(addresses)
        self.access = Access(token)
        listed = parse_addresses(addresses) if isinstance(addresses, str) else given
        self.nodes = Nodes(listed, rng, spreads_reads=spreads_reads)
        self.probes = Probes(self.nodes, self.access.headers, known_ip_addresses)
        self.tls = tls_for(given, ca)
        self.process = process
        self.index = 0
        self.scans = OpenScans()
        self.unserved_wait = -math.inf, 0
        """When a mirror last ended its first wait without any node serving it, and ``Nodes.served_count`` then."""
        self.timeout_s = arguments.timeout("timeout", timeout_s)
        self._level = level
        self._retry = retry or Retry()
        self._read_your_writes = read_your_writes
        self._idempotent = idempotent
        self._history = history
        self.clock = clock
        self._rng = rng
        self._releases: dict[int, ReleaseQueue] = {}
        self._releases_in_threads: dict[int, ReleaseQueue] = {}
        """The queues that limit concurrent releases of locks and ephemeral keys in background threads, by Raft group.

        They are used by the blocking helper clients that work for this client. They are separate from this client's own
        queues, because the threads must not wait for a busy event loop.
        """
        self._owner_probes: Probes | None = None
        """If this client is a background helper of another client, that other client's probes. Otherwise None."""

    def for_child(self, pid: int, rng: random.Random) -> Session:
        """Return the session of the forked child ``pid``.

        It has the same settings, token, index and hints about nodes. Its idempotency ids, its queues, its scans and its
        process number in the history are its own.
        """
        child = copy(self)
        child.scans = OpenScans()
        child._releases = {}
        child._releases_in_threads = {}
        child._rng = rng
        child.nodes.reset_after_fork(rng)
        child.process = process_in(pid, self.process)
        return child

    def is_direct(self) -> bool:
        return self.nodes.is_direct

    def share_access(self, other: Session) -> None:
        """Link this session to ``other``, for a helper client that does background work for the client of ``other``.

        Call this before the first request. The two sessions then share the access token, including later replacements
        of it. This session also adopts the members that ``other`` learns. All helpers of ``other`` share one set of
        queues for releasing locks and ephemeral keys, and report to its observers.
        """
        self.access = other.access
        self.observers = other.observers
        self.probes = Probes(self.nodes, self.access.headers, known_ip_addresses)
        self._releases = other._releases_in_threads
        self._owner_probes = other.probes

    def adopt_cluster(self, other: Session) -> None:
        """Bind this new session to the cluster of ``other``, and begin with what that knows of the nodes."""
        for address in other.nodes.known:
            self.nodes.admit(address)
        self.nodes.cluster = other.nodes.cluster
        routes = self.nodes.routes = copy(other.nodes.routes)
        routes.leaders = routes.leaders.copy()

    def settings(self) -> dict[str, Any]:
        """Return the constructor arguments for a client with the same settings. Raises ``BadArgument``."""
        try:
            ca = None if self.tls is None else file_of(self.tls) or ""  # Empty: the system's authorities.
        except KeyError:
            raise BadArgument("A client with an SSLContext cannot be pickled. Give ca= the path of a file.") from None
        return {
            "nodes": self.nodes.given,
            "timeout": self.timeout_s,
            "level": self._level,
            "retry": self._retry,
            "history": self._history,
            "session": self._read_your_writes,
            "idempotent": self._idempotent,
            "process": self.process,
            "clock": self.clock,
            "token": self.access.token,
            "ca": ca,
            "spread_reads": self.nodes.spreads_reads,
            "name": self.name,
            "on_call": self.observers.on_call,
        }

    def get(self, key: str, level: str | None, *, meta: bool = False) -> Call[Answer]:
        """Build a get. With ``read_your_writes``, it asks for a state at least as new as any seen before."""
        return self._up_to_date(calls.get(key, level or self._level, meta=meta))

    def page(self, paging: Paging[Any]) -> Call[Page]:
        """Build the request for a scan's next page, at the scan's level or else the session's."""
        return self._up_to_date(paging.call(self._level))

    def put(
        self,
        key: str,
        value: str | bytes,
        cas: int | None,
        ttl: Duration | None,
        idempotent: bool | None,
        keep_ttl: bool = False,
    ) -> Call[Answer]:
        """Build a set with a new idempotency id."""
        return calls.put(key, value, cas=cas, ttl_s=ttl, id=self.fresh_id(idempotent), keep_ttl=keep_ttl)

    def single(self, command: Command, idempotent: bool | None) -> Call[Answer]:
        """Build any one write with a new idempotency id."""
        return calls.single(command, self.fresh_id(idempotent))

    def count(self, prefix: str, level: str | None) -> Call[int]:
        """Build a count. Like a get, it uses the session's default level and its read-your-writes index."""
        return self._up_to_date(scans.count(prefix, level or self._level))

    def renew(self, key: str, ttl: Duration, cas: int | None, idempotent: bool | None) -> Call[Answer]:
        """Build a renewal with a new idempotency id."""
        return calls.renew(key, ttl, cas=cas, id=self.fresh_id(idempotent))

    def delete(self, key: str, cas: int | None, idempotent: bool | None) -> Call[Answer]:
        """Build a delete with a new idempotency id."""
        return calls.delete(key, cas=cas, id=self.fresh_id(idempotent))

    def delete_prefix(self, prefix: str, idempotent: bool | None) -> Call[int]:
        """Build the deletion of a prefix with a new idempotency id."""
        return scans.delete_prefix(prefix, self.fresh_id(idempotent))

    def batch(
        self, commands: Sequence[Command], level: str | None, idempotent: bool | None, atomic: bool = True
    ) -> Call[list[Answer | DkvError]]:
        """Build a batch with new idempotency ids."""
        return self._up_to_date(calls.batch(commands, level or self._level, self.fresh_id(idempotent), atomic=atomic))

    def lock_state(self, name: str, level: str | None) -> Call[LockState]:
        """Build the read of a lock's state. Like a get, it uses the session's default level and its read-your-writes
        index.
        """
        return self._up_to_date(read_state(name, level or self._level))

    def held_locks(self, prefix: str, level: str | None) -> Steps[list[HeldLock]]:
        """Read the held locks page by page. Each page has the session's timeout, and is as fresh as a get."""
        found: list[HeldLock] = []
        while True:
            call = list_held(prefix, found[-1].name if found else "", level or self._level)
            page = yield self._up_to_date(call), self.timeout_s
            found += page
            if len(page) < PAGE_LOCKS:
                return found

    def txn(self, txn: Txn[Any], idempotent: bool | None) -> Call[tuple[bool, list[Answer]]]:
        """Build a transaction, with a new idempotency id if it writes."""
        return calls.txn(txn.compares, txn.on_success, txn.on_failure, self.fresh_id(idempotent))

    def timeout_of(self, timeout_s: Duration | None) -> float:
        """Return a call's own timeout, or else the session's. Raises ``BadArgument``."""
        return self.timeout_s if timeout_s is None else arguments.timeout("timeout", timeout_s)

    def operation[T](self, call: Call[T], only: str | None, deadline: float) -> Operation[T]:
        """Create the state machine that runs ``call``. If the address ``only`` is given, no other node is asked."""
        node = None if only is None else parse_address(only)
        if self._owner_probes is not None:
            self.probes.follow(self._owner_probes)
        if self.access.headers:
            credentials = self.access.headers if call.token is None else arguments.credentials(call.token)
            headers = {**call.request.headers, **credentials}
            call = replace(call, request=replace(call.request, headers=headers))
        return Operation(
            call,
            self.nodes,
            self._retry_for(call, deadline),
            self._rng,
            deadline=deadline,
            only=node,
            probes=self.probes,
            new_credentials=self.access.after_refusal,
        )

    def _retry_for(self, call: Call[Any], deadline: float) -> Retry:
        """Return the policy for ``call``. Some calls must not spend their whole timeout on a dead cluster.

        A wait warns of an outage only when a poll has failed. Renewals and releases are sent by the thousand, and the
        copies of a renewal follow each other without a backoff. A change of the cluster has its long timeout for the
        change itself.
        """
        if call.wait_s > 0 or call.kind is _RENEWAL or call.is_release:
            return limited(self._retry)
        is_long_change = call.kind is _OTHER and deadline > self.clock() + self.timeout_s
        return limited(self._retry) if is_long_change else self._retry

    def queue(self, admission: Admission, call: Call[Any]) -> Queue | None:
        """Return the client-side queue that limits the concurrency of ``call``, or None if the call has no key.

        Calls without a key are never queued, because they include the renewals of locks, which must not be delayed.
        """
        if call.routed_by is None:
            return None
        is_large = len(call.request.body) > LARGE_BYTES and call.f  # A batch of renewals has no ``f``.
        return admission.queue(self.group_of(call.routed_by), LARGE if is_large else call.queue)

    def release_queue(self, call: Call[Any]) -> ReleaseQueue:
        """Return the queue for a call that releases a lock or an ephemeral key.

        Each Raft group has its own queue, so a stalled group does not delay the others.
        """
        group = HOME if call.routed_by is None else self.group_of(call.routed_by)
        return self._releases.get(group) or self._releases.setdefault(group, ReleaseQueue())

    def group_of(self, key: str) -> int:
        routes = self.nodes.routes
        return routes.group_of(slot_of(key)) if routes.is_sharded else HOME

    def watching(
        self,
        prefix: str,
        token: str | None,
        key: str | None,
        timeout_s: float,
        *,
        mirror: MirrorTerms | None,
        health: Health,
    ) -> Watching:
        """Return the state machine of a new watch.

        A node must accept the watch within both the session's timeout and the watch's own ``timeout_s``.
        """
        now = self.clock()
        first_s = min(self.timeout_s, timeout_s + GRACE_S)
        return Watching(
            prefix,
            token,
            self.nodes,
            self._retry,
            self._rng,
            now=now,
            first_s=max(first_s, 0.0 if mirror is None else mirror.first_s),
            headers=ChainMap(self.access.headers, {client_names.HEADER: self.agent} if self.agent else {}),
            key=key,
            mirror=mirror,
            health=health,
            probes=self.probes,
            new_credentials=self.access.after_refusal,
        )

    def recording(self, call: Call[Any]) -> Recording | None:
        """Return the context manager that records ``call`` in the history, or None if the call is not to be
        recorded.
        """
        if self._history is None or not call.f:
            return None
        return Recording(self._history, self.clock, self.process, call)

    def observe(self, done: Done[Any]) -> None:
        """Remember the highest index that the client has seen, for its later reads."""
        if not self._read_your_writes:
            return
        self.catch_up(done.index)
        # A revision is a log index only in an unsharded cluster. A sharded cluster answers a read with any minimum
        # index linearizably, so the exact number does not matter there.
        if isinstance(done.value, Answer) and not self.nodes.routes.is_sharded:
            self.catch_up(done.value.revision)

    def catch_up(self, index: int) -> None:
        """Raise ``self.index``, the highest log index that this client has seen, to ``index`` if that is higher.

        This deliberately avoids ``max``. A signal handler could run just as ``max`` returns, and the handler's own
        update of the index would then be overwritten.
        """
        if index > self.index:
            self.index = index

    def _up_to_date[T](self, call: Call[T]) -> Call[T]:
        if not self._read_your_writes or not self.index:
            return call
        headers = {**call.request.headers, "X-DKV-Min-Index": str(self.index)}
        return replace(call, request=replace(call.request, headers=headers))

    def fresh_id(self, idempotent: bool | None = None) -> str:
        """Return a new idempotency id, or "" if none is wanted."""
        wanted = self._idempotent if idempotent is None else idempotent
        return f"{self._rng.getrandbits(128):032x}" if wanted else ""
