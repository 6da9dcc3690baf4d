"""Locks and elections for programs: ``with client.lock("jobs", ttl=10) as lock:``.

Invariants: the block is never entered without the lock. ``is_held`` turns false before the cluster can give the lock to
another client, because the time to live counts from before the request was sent, on a clock that also runs while the
machine sleeps.

A process that is paused can still send a stale write after it resumes, and no clock prevents that. So pass the fencing
token ``lock.token`` to the resource that the lock guards, and let the resource refuse a token lower than one it has
seen.
"""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from dkv.client import cleanup
from dkv.client.locking.renewals import Renewals, Run, Runner
from dkv.client.open_waits import Waits
from dkv.client.requests import arguments
from dkv.client.requests.arguments import Duration
from dkv.client.requests.calls import Call, Steps
from dkv.client.requests.protocol import Reply, Request, parser
from dkv.client.waits import Waiting, is_outage, log_warning
from dkv.errors import BadArgument, ClientClosed, DkvError, Locked, LockLost
from dkv.runtime import linux

if TYPE_CHECKING:
    from collections.abc import Awaitable
    from typing import Self

    from dkv.client.loop_resources import LoopResources

    AsyncSleep = Callable[[float], Awaitable[None]]

T = TypeVar("T")

POLL_S: Final = 10.0
"""How long one request waits for a lock. The waiter then asks again, and keeps its position in the queue. If a waiter
is killed, its position stays reserved for this long, plus a few seconds.
"""

WAITING_TTL_S: Final = 10.0
"""The longest time to live that a waiter asks for; it renews for the full time once it has the lock. So a waiter whose
machine has died, which no node can notice, blocks the others for this long at most."""

RELEASE_TIMEOUT_S: Final = 2.0
"""The timeout for giving up a lock or a place in its queue. If no node can be reached, both expire."""

RETRY_S: Final = 0.05
"""The pause after a renewal that has failed at all nodes."""

ANSWER_TIMEOUT_S: Final = 5.0
"""The timeout for an answer, on top of the time that a request waits for the lock."""


now: Callable[[], float] = linux.boot_time
"""The clock of locks, in seconds. Where the system allows, it also counts time in suspend."""


# Requests


class GrantReply(msgspec.Struct, frozen=True):
    """A node's grant of a lock for ``ttl`` more seconds. The request waited at the node for ``waited`` seconds."""

    token: int
    ttl: float
    waited: float


class _ReleaseReply(msgspec.Struct, frozen=True):
    found: bool = True


class Holder(msgspec.Struct, frozen=True, repr_omit_defaults=True):
    """The holder of a lock.

    ``label`` is the name that it gave itself, and ``ttl`` the seconds left without a renewal. ``revoked`` says that an
    admin has forbidden renewals.
    """

    label: str
    token: int
    ttl: float
    revoked: bool = False


class Revocation(msgspec.Struct, frozen=True):
    """The result of ``unlock``. ``token`` is the revoked grant's, or None if the lock was free. ``ttl`` is the seconds
    until the lock passes on."""

    name: str
    token: int | None
    ttl: float


class LockState(msgspec.Struct, frozen=True):
    """The public state of a lock. ``holder`` is None if it is free, and ``waiting`` is the number of waiters."""

    name: str
    holder: Holder | None
    waiting: int


def ask(name: str, id: str, ttl_s: float, wait_s: float, label: str, command_id: str) -> Call[GrantReply]:
    """Take the lock, or wait for it."""
    query = {"id": id, "ttl": _seconds(ttl_s), "label": label}
    if wait_s > 0:
        query["wait"] = _seconds(wait_s)
    call = _call("PUT", name, query, parser(GrantReply), {"Idempotency-Key": command_id})
    return msgspec.structs.replace(call, wait_s=float(wait_s))


def renew(name: str, id: str, ttl_s: float, token: int) -> Call[GrantReply]:
    """Renew the lock. The request has no idempotency id, so each copy that arrives may count."""
    return _call("PUT", name, {"id": id, "ttl": _seconds(ttl_s), "token": str(token)}, parser(GrantReply))


def give_back(name: str, id: str, command_id: str = "") -> Call[bool]:
    """Release the lock, or leave its queue. The result says whether the lock was held.

    Without ``command_id``, a repetition finds the lock released already, and says no.
    """
    parse, headers = parser(_ReleaseReply), {"Idempotency-Key": command_id} if command_id else None
    return _call("DELETE", name, {"id": id}, lambda reply: parse(reply).found, headers)


def revoke(name: str, token: int | None, at_once: bool, command_id: str) -> Call[Revocation]:
    """Take the lock from its holder. The idempotency id keeps a retry from revoking the next holder."""
    query = {} if token is None else {"token": str(arguments.revision("token", token))}
    if at_once:
        query["now"] = "1"
    path = f"{_path(name, '/v1/unlock')}?{urlencode(query)}"
    request = Request("POST", path, headers={"Idempotency-Key": command_id})
    return Call(request, parser(Revocation), mutation=True, resendable=True, at_leader=True)


def read_state(name: str, level: str) -> Call[LockState]:
    """Read the state of the lock."""
    request = Request("GET", f"{_path(name)}?level={quote(arguments.text('level', level), safe='')}")
    return Call(request, parser(LockState), at_leader=level in ("weak", "strong"))


def _call(
    method: str, name: str, query: dict[str, str], parse: Callable[[Reply], T], headers: dict[str, str] | None = None
) -> Call[T]:
    request = Request(method, f"{_path(name)}?{urlencode(query)}", headers=headers or {})
    return Call(request, parse, mutation=True, resendable=True, at_leader=True)


def _path(name: str, route: str = "/v1/locks") -> str:
    try:
        return f"{route}/{quote(arguments.text('name', name), safe='')}"
    except UnicodeEncodeError as error:
        raise BadArgument("The name holds half a character (a lone surrogate); nothing was sent.") from error


def _seconds(number: float) -> str:
    return f"{number:.6f}"


# Holding


@dataclass(frozen=True, slots=True)
class Terms:
    """The arguments of a request for a lock. ``timeout_s`` is None to wait for ever, and 0 not to wait."""

    name: str
    ttl_s: float
    timeout_s: float | None
    label: str

    @staticmethod
    def of(name: str, ttl: Duration, timeout: Duration | None, label: str | None) -> Terms:
        """Validate a caller's arguments. Raises ``BadArgument``."""
        _path(name)
        own = f"{socket.gethostname()}:{os.getpid()}" if label is None else arguments.text("label", label)
        return Terms(name, arguments.ttl("ttl", ttl), arguments.wait_timeout(timeout), own)


def random_id() -> str:
    return os.urandom(16).hex()


class Tenure:
    """The state machine of one process's hold on one lock, from the request to the release.

    It does no I/O, and depends only on its arguments and the process id. One thread writes the fields and others read
    them; each access is atomic.
    """

    def __init__(
        self,
        terms: Terms,
        clock: Callable[[], float] | None = None,
        new_id: Callable[[], str] = random_id,
        warn: Callable[[str], None] = log_warning,
    ) -> None:
        """Simulations pass their own ``clock``. ``warn`` is called once for each outage of the cluster in a wait."""
        self._warn = warn
        self.terms = terms
        self.now = clock or now
        self._new_id = new_id
        self.id = new_id()
        self.token = 0
        self.pid = os.getpid()
        self._renewed_at = self._ends_at = float("-inf")
        self._ttl_s = terms.ttl_s
        """The time to live for which the present grant was asked. A waiter's is short until its first renewal."""
        self._is_over = False
        self.was_taken_away = False
        """Whether the release found that the lock had passed on before its time, as by an admin's ``unlock``."""
        self.is_release_pending = False
        """Whether ``giving_back`` has begun and not finished. If set after ``drive``, the release was interrupted."""

    @property
    def is_held(self) -> bool:
        return not self._is_over and self.now() < self._ends_at and self.pid == os.getpid()

    @property
    def held_until(self) -> float:
        return self._ends_at if self.is_held else self.now()

    @property
    def renews_at(self) -> float:
        """The time at which to renew: after a third of the time to live, which leaves two thirds for retries."""
        return self._renewed_at + self._ttl_s / 3

    def end(self) -> None:
        """End the hold for good. The answer to a renewal that is still under way changes nothing."""
        self._is_over = True

    def taking(self, waits: Waits | None = None) -> Steps:
        """Acquire the lock, retrying through outages of the cluster.

        After the timeout it raises ``Locked``, or the reason why no node has answered. On any failure it leaves the
        lock's queue. Only ``ClientClosed`` is raised at once, and leaves ``giving_back`` to the caller.
        """
        waiting = Waiting(waits or Waits(), self.terms.timeout_s, self.now)
        try:
            yield from waiting.polling(partial(self._polling, waiting), f"lock {self.terms.name!r}", self._warn)
        except (GeneratorExit, ClientClosed):
            raise
        except BaseException as error:
            if self.terms.timeout_s != 0 or not isinstance(error, Locked):  # Without a wait, it never joined the queue.
                yield from self.giving_back()
            raise

    def _polling(self, waiting: Waiting) -> Steps:
        while not self.token:
            try:
                yield from self._asking(waiting)
            except DkvError as error:
                self.token, self._ends_at = 0, -math.inf
                if not isinstance(error, LockLost):
                    raise
                with suppress(DkvError):  # The grant ran out, or was revoked, before it was used.
                    yield waiting.step(give_back(self.terms.name, self.id), RELEASE_TIMEOUT_S)
                self.id = self._new_id()  # A delayed copy of that release must not end the next grant.

    def _asking(self, waiting: Waiting) -> Steps:
        terms, asked_at, wait_s = self.terms, self.now(), waiting.within(POLL_S)
        ttl_s = min(terms.ttl_s, WAITING_TTL_S) if wait_s else terms.ttl_s
        call = ask(terms.name, self.id, ttl_s, wait_s, terms.label, self._new_id())
        # The timeout leaves time for a second wait at another node, if the first node is silent.
        self._hold((yield waiting.step(call, 2 * wait_s + ANSWER_TIMEOUT_S)), asked_at, ttl_s)
        # Renew at once if the grant is short, or if a slow earlier attempt has used up part of it.
        if ttl_s < terms.ttl_s or not self._is_fresh():
            try:
                yield from self.renewing(waiting)
            except DkvError as error:  # The wait's time may be over. A fresh grant is then renewed as usual.
                if not (is_outage(error) and self._is_fresh()):
                    raise

    def _is_fresh(self) -> bool:
        return self._ends_at - self.now() >= self._ttl_s * 2 / 3

    def renewing(self, waiting: Waiting | None = None) -> Steps:
        """Renew the lock once. ``waiting`` is given if that is the last step of a wait."""
        asked_at, call = self.now(), renew(self.terms.name, self.id, self.terms.ttl_s, self.token)
        timeout_s = min(max(self._ends_at - asked_at, RETRY_S), WAITING_TTL_S)  # Other locks wait for its thread.
        grant = yield (call, timeout_s) if waiting is None else waiting.step(call, timeout_s)
        if waiting is not None or asked_at + grant.waited >= self._renewed_at:  # Else a later copy has overtaken it.
            self._hold(grant, asked_at, self.terms.ttl_s)

    def giving_back(self) -> Steps:
        """Release the lock if the cluster can be reached; otherwise the lock expires."""
        self.end()
        if self.pid == os.getpid():
            self.is_release_pending = True
            with suppress(DkvError):
                command_id = self._new_id() if self.token else ""
                was_held = yield give_back(self.terms.name, self.id, command_id), RELEASE_TIMEOUT_S
                # Later on, the lock may just have expired while the release was on its way.
                self.was_taken_away = not was_held and self.now() < self._ends_at
            self.is_release_pending = False

    def _hold(self, grant: GrantReply, asked_at: float, ttl_s: float) -> None:
        self.token, self._renewed_at, self._ttl_s = grant.token, asked_at + grant.waited, ttl_s
        self._ends_at = self._renewed_at + grant.ttl


class BaseLock:
    """The base of ``Lock`` and ``AsyncLock``: what a holder can ask about its lock."""

    def __init__(self, terms: Terms, renewals: Renewals) -> None:
        self._terms, self._renewals = terms, renewals
        self._lease: _LockLease | None = None
        self._tenure: Tenure | None = None

    @property
    def name(self) -> str:
        return self._terms.name

    @property
    def token(self) -> int:
        """The fencing token: greater than that of every holder before. Raises ``LockLost`` without the lock."""
        self.check()
        assert self._tenure is not None, "the lock passed its check but is not held"
        return self._tenure.token

    @property
    def is_held(self) -> bool:
        """Whether this process certainly holds the lock at this moment."""
        return self._tenure is not None and self._tenure.is_held

    @property
    def held_until(self) -> float:
        """When the lock may pass on unless it is renewed, on the clock ``dkv.client.locking.locks.now``."""
        return now() if self._tenure is None else self._tenure.held_until

    def check(self) -> None:
        """Raises ``LockLost`` unless the lock is held. Call it before each step that must not happen twice."""
        if not self.is_held:
            raise self._lost()

    def _lost(self) -> LockLost:
        if self._tenure is None:
            return LockLost(f"Lock {self.name!r} is not held: that is so within its block only.")
        if self._tenure.pid != os.getpid():
            return LockLost(f"Lock {self.name!r} is the parent's: a forked process does not have it. Take it anew.")
        return LockLost(
            f"Lock {self.name!r} was lost: it could not be renewed in time, or was revoked. Somebody else may "
            "have it, and what was done since then may be done twice, unless its token guards it."
        )

    def _begin(self) -> Tenure:
        if self._tenure is not None and self._tenure.pid == os.getpid():
            raise BadArgument(f"This object holds lock {self.name!r} or waits for it; make one for each holder.")
        self._tenure = Tenure(self._terms)
        return self._tenure

    def _keep(self, tenure: Tenure, on_lost: Callable[[], None], late_run: Run) -> None:
        self._lease = _LockLease(tenure, on_lost, late_run)
        self._renewals.add(self._lease)

    def _finish(self) -> tuple[Tenure, LockLost | None]:
        """Stop renewing at the end of the block. Returns the ``Tenure``, and a ``LockLost`` if the lock was lost."""
        assert self._lease is not None, "the lock's block was left before it was entered"
        assert self._tenure is not None, "the lock's block was left twice"
        if self._tenure.pid == os.getpid():  # A forked child renews nothing, and the mutex may be stuck.
            self._renewals.discard(self._lease)
        lost = None if self.is_held else self._lost()
        tenure, self._tenure = self._tenure, None
        return tenure, lost


def drive(steps: Steps, run: Callable[[Call[Any], float], Any], sleep: Callable[[float], None] | None = None) -> None:
    """Carry out ``steps`` one by one with the blocking ``run``."""
    try:
        call, timeout_s = next(steps)
        while True:
            try:
                value = (sleep or time.sleep)(timeout_s) if call is None else run(call, timeout_s)
            except BaseException as error:
                call, timeout_s = steps.throw(error)
            else:
                call, timeout_s = steps.send(value)
    except StopIteration:
        return


async def drive_async(
    steps: Steps, run: Callable[[Call[Any], float], Awaitable[Any]], sleep: AsyncSleep | None = None
) -> None:
    """Carry out ``steps`` one by one with the asynchronous ``run``."""
    import asyncio

    try:
        call, timeout_s = next(steps)
        while True:
            try:
                value = await ((sleep or asyncio.sleep)(timeout_s) if call is None else run(call, timeout_s))
            except BaseException as error:
                call, timeout_s = steps.throw(error)
            else:
                call, timeout_s = steps.send(value)
    except StopIteration:
        return


def new_renewals(open_runner: Callable[[], Runner]) -> Renewals:
    return Renewals(open_runner, lambda: now())


class _LockLease:
    """A held lock as ``renewals.Lease``."""

    key: str | None = None

    def __init__(self, tenure: Tenure, on_lost: Callable[[], None], late_run: Run) -> None:
        self._tenure, self._on_lost = tenure, on_lost
        self.ttl_s, self.late_run = tenure.terms.ttl_s, late_run

    def renewing(self) -> Steps:
        return self._tenure.renewing()

    def next_at(self, now: float, error: DkvError | None) -> float:
        if isinstance(error, LockLost):
            self._tenure.end()
        return self._tenure.renews_at if error is None else now + RETRY_S

    def ends_at(self) -> float:
        if not self._tenure.is_held:
            self._tenure.end()  # The late answer to a renewal must not revive a lock whose loss is reported.
            return -math.inf
        return self._tenure.held_until

    def report_loss(self) -> None:
        self._on_lost()


class Lock(BaseLock):
    """The context manager that ``Client.lock`` returns. It can be entered again once it was left."""

    def __init__(
        self,
        terms: Terms,
        run: Callable[[Call[Any], float], Any],
        on_lost: Callable[[], None] | None,
        renewals: Renewals | None = None,
        waits: Callable[[], Waits] = Waits,
    ) -> None:
        super().__init__(terms, renewals or new_renewals(lambda: Runner(run)))
        self._waits = waits
        self._run, self._on_lost = run, on_lost or _ignore

    def __enter__(self) -> Self:
        """Acquire the lock. Raises ``Locked`` after the timeout."""
        tenure, waits = self._begin(), self._waits()
        try:
            self._drive(tenure, tenure.taking(waits))
        except BaseException as error:
            self._tenure = None
            if isinstance(error, ClientClosed):
                waits.leaving.add(lambda: drive(tenure.giving_back(), self._run))
            raise
        self._keep(tenure, self._on_lost, self._run)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock. If it was lost, raise ``LockLost``, or add a note to the block's own exception."""
        tenure, lost = self._finish()
        self._drive(tenure, tenure.giving_back())
        _report_loss(tenure, lost, error)

    def _drive(self, tenure: Tenure, steps: Steps) -> None:
        """Run ``steps``. If Ctrl-C or gevent's timeout interrupts a release, finish it in a thread."""
        try:
            drive(steps, self._run)
        finally:
            if tenure.is_release_pending:
                cleanup.detach(lambda: drive(tenure.giving_back(), self._run))


class AsyncLock(BaseLock):
    """The context manager that ``AsyncClient.lock`` returns. ``on_lost`` is called in the event loop.

    ``blocking()`` creates a blocking client for work in a thread. It returns two functions: one runs a call, and the
    other closes that client. ``resources()`` returns what the client has in the running loop.
    """

    def __init__(
        self,
        terms: Terms,
        run: Callable[[Call[Any], float], Awaitable[Any]],
        blocking: Callable[[], tuple[Callable[[Call[Any], float], Any], Callable[[], None]]],
        on_lost: Callable[[], None] | None,
        renewals: Renewals | None = None,
        resources: Callable[[], Awaitable[LoopResources]] | None = None,
    ) -> None:
        super().__init__(terms, renewals or new_renewals(lambda: Runner(*blocking())))
        self._resources = resources
        self._run, self._blocking, self._on_lost = run, blocking, on_lost

    async def __aenter__(self) -> Self:
        """Acquire the lock. Raises ``Locked`` after the timeout."""
        import asyncio

        from dkv.client.locking.loop_calls import LoopCalls

        resources = None if self._resources is None else await self._resources()
        waits, sleep = (Waits(), None) if resources is None else (resources.waits, resources.sleep)
        tenure = self._begin()
        try:
            await self._drive(tenure, tenure.taking(waits), sleep)
        except BaseException as error:
            self._tenure = None
            if isinstance(error, ClientClosed):
                waits.leaving.add(lambda: _give_back(tenure, *self._blocking()))
            raise
        in_loop = LoopCalls(asyncio.get_running_loop(), self._run)
        self._keep(tenure, in_loop.callback(self._on_lost), in_loop)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lock, and report a loss as ``Lock.__exit__`` does."""
        tenure, lost = self._finish()
        await self._drive(tenure, tenure.giving_back())
        _report_loss(tenure, lost, error)

    async def _drive(self, tenure: Tenure, steps: Steps, sleep: AsyncSleep | None = None) -> None:
        """Run ``steps``. If the task is cancelled during a release, finish it in a thread."""
        import asyncio

        try:
            await drive_async(steps, self._run, sleep)
        except asyncio.CancelledError:
            if tenure.is_release_pending:
                await cleanup.detach_and_wait(partial(_give_back, tenure, *self._blocking()))
            raise


def _give_back(tenure: Tenure, run: Callable[[Call[Any], float], Any], close: Callable[[], None]) -> None:
    try:
        drive(tenure.giving_back(), run)
    finally:
        close()


def _ignore() -> None:
    pass


def _report_loss(tenure: Tenure, lost: LockLost | None, error: BaseException | None) -> None:
    if lost is None and tenure.was_taken_away:
        lost = LockLost(
            f"Lock {tenure.terms.name!r} was taken away before it was released. Somebody else may have had it "
            "meanwhile, and what the block did may have been done twice, unless its token guards it."
        )
    if lost is None or isinstance(error, LockLost):
        return
    if error is None:
        raise lost
    error.add_note(lost.message)


# Elections

L = TypeVar("L")
"""``Lock`` or ``AsyncLock``."""

S = TypeVar("S")
"""The result of ``leader``: the holder, or an awaitable of it."""


class Election(Generic[L, S]):
    """A leader election, as a client's ``election`` returns it. The holder of the lock of that name leads."""

    def __init__(self, name: str, lock: Callable[..., L], leader: Callable[[], S]) -> None:
        self.name = name
        self._lock, self._leader = lock, leader

    def campaign(
        self,
        label: str | None = None,
        *,
        ttl: Duration = 10.0,
        timeout: Duration | None = None,
        on_lost: Callable[[], None] | None = None,
    ) -> L:
        """Return a context whose block runs while this process leads. The arguments are those of ``lock``."""
        return self._lock(self.name, ttl=ttl, timeout=timeout, label=label, on_lost=on_lost)

    def leader(self) -> S:
        """Return the leader's ``Holder``, or None if there is none. With an ``AsyncClient``, await the result."""
        return self._leader()
