"""The blocking client, which threads and greenlets may share.

``core.Operation`` makes the decisions; this module sends the requests and waits.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, TypeVar

from dkv.client import calls, cleanup, tokens
from dkv.client.admission import Admission, Queue, Ticket
from dkv.client.calls import CHANGE_TIMEOUT_S, Call, Command
from dkv.client.dialling import Trust
from dkv.client.ephemeral import Ephemeral
from dkv.client.forks import Forkable
from dkv.client.history import History
from dkv.client.locks import Election, Holder, Lock, LockState, Revocation, Terms, revoke
from dkv.client.pool_sync import Exchange, Pool
from dkv.client.probes import Probe
from dkv.client.protocol import Answer, Value
from dkv.client.retry import Retry
from dkv.client.scans import CLOSING_S, PAGE_KEYS_MAX, Item, Page, Paging, Scan, key_of
from dkv.client.session import Row, Session, address_of, row_of
from dkv.client.steps import Done, Raise, Send
from dkv.client.tokens import Prefixes, TokenInfo
from dkv.client.txn import Txn, TxnResult
from dkv.client.watch_sync import Watch
from dkv.errors import DkvError
from dkv.protocol.auth import new_token

T = TypeVar("T")


class Client(Forkable):
    """A cluster's keys. ``nodes``: addresses of any of its nodes (``"host:port,host:port"`` or a list).

    ``timeout``: seconds for a whole operation with all its retries (changes of the cluster have their own).
    ``level``: of reads, unless a call says otherwise. ``session``: reads see at least what this client has
    written and read before, at any level. ``idempotent``: give each mutation an id, so that it can safely be
    sent again. ``token``: who this client is, where the cluster asks. ``ca``: speak TLS, and believe the
    authorities in this PEM file, or this ``ssl.SSLContext``; addresses in ``https://`` go by the system's.
    ``history``: told of each data operation, as done by ``process`` at times of ``clock``. Errors
    are those of ``dkv.errors``; a mutation whose end nobody knows raises ``UnknownOutcome``, every other error
    of a mutation means that it was not applied. A forked child may go on with its parent's client: it gets
    connections of its own, and another ``process``.

    >>> with Client("127.0.0.1:30001") as client:  # doctest: +SKIP
    ...     client.set("greeting", "hello")
    ...     client.get("greeting")
    """

    def __init__(
        self,
        nodes: str | Iterable[str],
        timeout: float = 5.0,
        level: str = "linearizable",
        retry: Retry | None = None,
        history: History | None = None,
        *,
        session: bool = False,
        idempotent: bool = True,
        process: int = 0,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        token: str | None = None,
        ca: Trust = None,
    ) -> None:
        self._clock = clock
        self._pool, self._admission = Pool(), Admission()
        super().__init__(
            Session(
                nodes,
                timeout_s=timeout,
                level=level,
                retry=retry,
                read_your_writes=session,
                idempotent=idempotent,
                history=history,
                process=process,
                clock=clock,
                rng=rng or random.SystemRandom(),
                token=token,
                ca=ca,
            )
        )
        self._pool.tls = self._session.tls

    def get(self, key: str, level: str | None = None) -> Value | None:
        """The key's value, None if it has none: text, or ``bytes`` if bytes were set."""
        row = self.get_row(key, level)
        return None if row is None else row.value

    def get_row(self, key: str, level: str | None = None, *, meta: bool = False) -> Row | None:
        """The key's value and revision, None if it has none. ``meta``: also ``created`` and ``ttl``."""
        answer = self._run(self._session.get(key, level, meta=meta))
        return row_of(answer)

    def scan(
        self,
        prefix: str = "",
        *,
        after: str = "",
        level: str | None = None,
        snapshot: bool = False,
        page_size: int = PAGE_KEYS_MAX,
    ) -> Scan[Item]:
        """Keys that begin with ``prefix`` and their values, in the order of their UTF-8 bytes, page by page.

        ``after``: from behind this key. Each page is one state, and none is older than the first; with ``snapshot`` all
        of them are the same state, which one node keeps for this scan (``Compacted`` if it cannot any more). The
        scan's ``token`` is where a watch goes on without a gap. ``page_size``: keys fetched at once.
        """
        return self._scan(Paging(prefix, after, level, page_size, snapshot, Item.of))

    def keys(
        self,
        prefix: str = "",
        *,
        after: str = "",
        level: str | None = None,
        snapshot: bool = False,
        page_size: int = PAGE_KEYS_MAX,
    ) -> Scan[str]:
        """Iterate over keys as ``scan`` does, without fetching their values."""
        return self._scan(Paging(prefix, after, level, page_size, snapshot, key_of, keys_only=True))

    def set(
        self,
        key: str,
        value: str | bytes,
        *,
        cas: int | None = None,
        ttl: float | None = None,
        idempotent: bool | None = None,
    ) -> int:
        """Write; returns the new revision. ``cas``: only at this revision, 0: only if absent, else
        ``CasMismatch``.

        ``ttl``: seconds after which the key is gone.
        """
        return self._run(self._session.put(key, value, cas, ttl, idempotent)).revision

    def renew(self, key: str, ttl: float, *, cas: int | None = None, idempotent: bool | None = None) -> bool:
        """Let the key live ``ttl`` seconds from now on; its value and revision stay, and no watcher hears of it.
        Returns whether it was there.
        """
        return self._run(self._session.renew(key, ttl, cas, idempotent)).found

    def delete(self, key: str, *, cas: int | None = None, idempotent: bool | None = None) -> bool:
        """Delete; returns whether the key was there."""
        return self._run(self._session.delete(key, cas, idempotent)).found

    def delete_prefix(self, prefix: str, *, idempotent: bool | None = None) -> int:
        """Delete all keys that begin with ``prefix``, at one moment; returns how many there were."""
        return self._run(self._session.delete_prefix(prefix, idempotent))

    def batch(
        self,
        commands: Sequence[Command],
        level: str | None = None,
        *,
        idempotent: bool | None = None,
        atomic: bool = True,
    ) -> list[Answer | DkvError]:
        """Commands (``{"cmd": "set", "key": …, "val": …}``) that show at one moment; each one's answer, or its
        error.

        ``atomic=False``: in a sharded cluster each group's commands may take effect by themselves, which costs far
        less. Those of a group that fails then have its error, or ``UnknownOutcome``, while the others are done.
        """
        return self._run(self._session.batch(commands, level, idempotent, atomic))

    def watch(self, prefix: str = "", *, token: str | None = None) -> Watch:
        """Every change of the keys that begin with ``prefix``: from now on, or from behind ``token`` on, which an event
        or a page of keys has. An iterator that goes on by itself when a node is lost, and ends with ``close``.

        >>> with client.watch("config/") as events:  # doctest: +SKIP
        ...     for event in events:
        ...         print(event.kind, event.key, event.val)
        """
        session = self._session
        with self._lock:
            watching = session.watching(prefix, token)
        return Watch(watching, self._lock, self._clock, session.tls, self._learn_members)

    def txn(self, *, idempotent: bool | None = None) -> Txn[TxnResult]:
        """A transaction to fill and ``commit``: ``client.txn().compare(…).then(…).otherwise(…).commit()``."""

        def send(txn: Txn[TxnResult]) -> TxnResult:
            return TxnResult(*self._run(self._session.txn(txn, idempotent)))

        return Txn(send)

    def lock(
        self,
        name: str,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        label: str | None = None,
        on_lost: Callable[[], None] | None = None,
    ) -> Lock:
        """A lock to enter: ``with client.lock("jobs", ttl=10) as lock:``. It is renewed while the block runs.

        ``ttl``: seconds after which it is free if this process dies. ``timeout``: how long to wait for it (None: as
        long as it takes, 0: not at all); then ``Locked`` is raised. ``label``: what others see of its holder.
        ``on_lost`` is called from another thread if it could not be renewed in time; ``lock.check()`` asks, and
        leaving the block raises ``LockLost``. Hand ``lock.token`` to whatever it guards.
        """
        return Lock(Terms.of(name, ttl, timeout, label), self._ask, on_lost)

    def ephemeral(
        self, key: str, value: str | bytes, *, ttl: float = 10.0, on_lost: Callable[[], None] | None = None
    ) -> Ephemeral:
        """A key that lives while a block runs: ``with client.ephemeral("services/a", "10.0.0.1:80", ttl=10):``.

        Entering sets the key. It is renewed in the background, set again if it is gone, and deleted at the end. If this
        process dies, the key expires after ``ttl`` seconds. Once another program has written the key, it is left alone,
        ``is_lost`` turns true, and ``on_lost`` is called from another thread.
        """
        return Ephemeral(key, value, ttl, self._session.timeout_s, self._ask, on_lost)

    def lock_state(self, name: str, level: str | None = None) -> LockState:
        """Return the lock's holder and the number of its waiters."""
        return self._run(self._session.lock_state(name, level))

    def unlock(self, name: str, *, token: int | None = None, now: bool = False) -> Revocation:
        """For admins: take the lock from its holder, whose renewals are refused from now on. The lock passes on when
        the holder's time is over; with ``now`` at once, though the holder may still be at work. ``token``: only this
        grant, else ``CasMismatch``; ``now`` needs it.
        """
        return self._run(revoke(name, token, now, self._session.fresh_id(True)))

    def election(self, name: str) -> Election[Lock, Holder | None]:
        """``with client.election("scheduler").campaign("host 1"):`` leads while its block runs; ``leader()`` says who
        does. It is the lock of that name.
        """
        return Election(name, self.lock, lambda: self.lock_state(name).holder)

    def status(self, node: str | None = None) -> dict[str, Any]:
        """``/status`` of the node at this address, or of any."""
        return self._run(calls.status(), node)

    def nodes(self) -> Any:
        """``/nodes``: members and voters, as one node sees them."""
        return self._run(calls.nodes())

    def leader(self) -> dict[str, Any]:
        """Return the leader as one node sees it (``/leader``)."""
        return self._run(calls.leader())

    def hashkv(self, node: str) -> dict[str, Any]:
        """Applied index and digest of the node at this address: equal index must mean equal digest."""
        return self._run(calls.hashkv(), node)

    def leave(self, name: str, *, timeout: float = CHANGE_TIMEOUT_S) -> Any:
        """Let the node of this name leave in order; it must be alive."""
        address = address_of(self.nodes(), name)
        return self._run(calls.leave(), address, timeout)

    def remove(self, name: str, *, timeout: float = CHANGE_TIMEOUT_S) -> Any:
        """Take the node of this name, dead or alive, out of the cluster."""
        return self._run(calls.remove(name), None, timeout)

    def transfer(self, name: str | None = None, *, timeout: float = CHANGE_TIMEOUT_S) -> Any:
        """Hand the leadership to the node of this name, or to the one that is furthest."""
        return self._run(calls.transfer(name), None, timeout)

    def shards(self, *, figures: bool = False) -> dict[str, Any]:
        """``/v1/shards``: slots, groups and their nodes. ``figures``: also keys and load, which asks every node."""
        return self._run(calls.shards(figures=figures))

    def set_shards(
        self,
        *,
        groups: int | str | None = None,
        replicas: int | None = None,
        balance: bool | None = None,
        timeout: float = CHANGE_TIMEOUT_S,
    ) -> dict[str, Any]:
        """Change what is given; the cluster follows in the background. ``groups`` only grows; 0 means auto, and
        "per-node" one for each node.
        """
        return self._run(calls.set_shards(groups, replicas, balance), None, timeout)

    def move_slots(self, slots: Iterable[int], group: int, *, timeout: float = CHANGE_TIMEOUT_S) -> dict[str, Any]:
        """Move these slots (see ``dkv.slots.slot_of``) to the group, and wait until they are there."""
        return self._run(calls.move_slots(slots, group), None, timeout)

    def move_replica(
        self, group: int, source: str, target: str, *, timeout: float = CHANGE_TIMEOUT_S
    ) -> dict[str, Any]:
        """Move the group's replica from the node named ``source`` to ``target``, and wait until it is there."""
        return self._run(calls.move_replica(group, source, target), None, timeout)

    def transfer_group(self, group: int, name: str, *, timeout: float = CHANGE_TIMEOUT_S) -> dict[str, Any]:
        """Hand the group's leadership to the node of this name."""
        return self._run(calls.transfer_group(group, name), None, timeout)

    def create_token(self, name: str, *, read: Prefixes = (), write: Prefixes = (), admin: bool = False) -> str:
        """A new token that may read and write what begins with these prefixes. The cluster keeps only its hash."""
        token = new_token()
        self._run(tokens.create(name, token, read, write, admin, self._session.fresh_id()))
        return token

    def update_token(self, name: str, *, read: Prefixes = (), write: Prefixes = (), admin: bool = False) -> None:
        """Give the token these rights in place of all that it had. Raises ``KeyNotFound`` if there is none."""
        self._run(tokens.update(name, read, write, admin, self._session.fresh_id()))

    def revoke_token(self, name: str) -> None:
        """Take the token back. Raises ``KeyNotFound`` if there is none."""
        self._run(tokens.revoke(name, self._session.fresh_id()))

    def tokens(self) -> list[TokenInfo]:
        """The names and rights of all tokens."""
        return self._run(tokens.listing())

    @property
    def process(self) -> int:
        """The process number in the history. After an ``info``, Jepsen's rule is to go on under a new number."""
        return self._session.process

    @process.setter
    def process(self, process: int) -> None:
        self._session.process = process

    def close(self) -> None:
        """Close the connections, and end the scans of one state that are unfinished. Idempotent."""
        try:
            self._close_scans(only_dropped=False)
        finally:
            self._pool.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _reset_after_fork(self) -> None:
        self._pool.reset_after_fork()
        self._admission = Admission()

    def _ask(self, call: Call[T], timeout_s: float) -> T:
        return self._run(call, None, timeout_s)

    def _scan(self, paging: Paging[T]) -> Scan[T]:
        scan, session = Scan(paging, self._page), self._session
        if paging.snapshot:
            with self._lock:
                session.scans.add(paging, scan)
        return scan

    def _close_scans(self, *, only_dropped: bool) -> None:
        session = self._session
        with self._lock:
            ended = session.scans.take(only_dropped=only_dropped)
        try:
            self._end_scans(ended)
        finally:
            if ended:
                cleanup.detach(lambda: self._end_scans(ended))

    def _end_scans(self, ended: list[Paging[Any]]) -> None:
        """Tell each scan's node. If this is interrupted, ``ended`` keeps the scans that are still to do."""
        while ended:
            with suppress(DkvError):
                self._drive(self._session, ended[0].closing(), ended[0].node, CLOSING_S)
            del ended[0]

    def _page(self, paging: Paging[Any]) -> Done[Page]:
        if paging.snapshot and paging.token is None:
            self._close_scans(only_dropped=True)
        return self._drive(self._session, self._session.page(paging), paging.node, None)

    def _run(self, call: Call[T], only: str | None = None, timeout_s: float | None = None) -> T:
        session = self._session
        recording = session.recording(call)
        if recording is None:
            return (self._drive(session, call, only, timeout_s)).value
        with recording:
            done = self._drive(session, call, only, timeout_s)
            recording.ok(done)
            return done.value

    def _drive(self, session: Session, call: Call[T], only: str | None, timeout_s: float | None) -> Done[T]:
        pool, clock, timeout_s, ticket = self._pool, self._clock, session.timeout_of(timeout_s), None
        exchanges: list[Exchange] = []
        with self._lock:
            began_at, queue = clock(), session.queue(self._admission, call)
            operation = session.operation(call, only, began_at + timeout_s)
            if queue is not None and not queue.enter():
                turn = threading.Lock()
                turn.acquire()
                queue.waiting.append(ticket := Ticket(began_at, timeout_s, turn.release))
        if queue is not None and ticket is not None:
            began_at = self._wait_for_turn(queue, ticket, turn)
        try:
            with self._lock:
                step = operation.start(began_at)
            while not isinstance(step, Done):
                if isinstance(step, Raise):
                    raise step.error
                if session.probes.due:
                    self._send_probes(session)
                if isinstance(step, Send):
                    pool.begin(step, exchanges)
                    ended = pool.next_end(exchanges, step.wake_s)
                else:
                    ended = pool.next_end(exchanges, min(step.seconds, step.wake_s))
                with self._lock:
                    step = operation.wake(clock()) if ended is None else operation.advance(ended[1], clock(), ended[0])
                    if isinstance(step, Done):
                        session.observe(step)
            return step
        finally:
            with self._lock:
                operation.close()
                if queue is not None:
                    if ticket is not None:
                        queue.record(clock() - began_at)
                    queue.leave(clock())
            if exchanges:
                pool.abandon(exchanges)

    def _wait_for_turn(self, queue: Queue, ticket: Ticket, turn: threading.Lock) -> float:
        """Wait until the call is admitted, and return the time. Raises ``Timeout``."""
        try:
            if not (turn.acquire(timeout=min(ticket.timeout_s, threading.TIMEOUT_MAX)) and ticket.is_admitted):
                raise queue.refusal()
        except BaseException:
            with self._lock:
                queue.withdraw(ticket, self._clock())
            raise
        return self._clock()

    def _learn_members(self) -> None:
        """Probe for members when that is due. Watches call this, since their client may make no other call."""
        session = self._session
        with self._lock:
            if (now := self._clock()) >= session.probes.members_at:
                session.probes.want_members(now)
        self._send_probes(session)

    def _send_probes(self, session: Session) -> None:
        with self._lock:
            probes = session.probes.take()
        for probe in probes:
            with suppress(RuntimeError):  # The interpreter is ending, or the system has no thread left.
                threading.Thread(target=self._probe, args=(probe,), name="dkv-probe", daemon=True).start()

    def _probe(self, probe: Probe) -> None:
        outcome = self._pool.exchange(probe.send)
        with self._lock:
            probe.report(outcome, self._clock())
