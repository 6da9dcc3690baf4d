"""Distributed locks as replicated state: the holder of each lock, its queue of waiters, and its fencing token.

Invariants:

- Every grant has a greater fencing *token* than all earlier grants, of any lock. So a resource that a lock guards only
  has to refuse a token that is lower than one it has seen.
- Waiters are served in order of arrival. A waiter whose waiting time is over is skipped.
- A time to live begins with the grant, and only a log entry ends it.

A waiter may have died. So from feature level 5 on, a lock that is passed on lasts at most ``UNCLAIMED_MS``, until its
new holder claims it by a renewal.

The constants below decide what an entry does, so all nodes must agree on them. Changing one needs a feature level.
"""

from collections import deque
from collections.abc import Iterator
from heapq import nsmallest
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from dkv.errors import BadRequest, TooLarge
from dkv.kv.commands import (
    ANY_REVISION,
    ID_LENGTH_MAX,
    SYSTEM_PREFIX,
    TTL_MS_MAX,
    UNREADABLE,
    BadBatch,
    Code,
    Command,
    Op,
    Result,
    utf8_bytes,
    validate_id,
)
from dkv.kv.digest import hash_part
from dkv.kv.expiries import Expiries

CLAIMS_MAX: Final = 100_000
"""The maximum total number of lock holders and waiters, over all locks.

That many take about 50 MB of memory, and a checkpoint needs 1 ms to list them.
"""

WAITING_MAX: Final = 1000
"""The maximum number of clients that may wait for one lock.

Each change of a lock hashes all its waiters for the state's digest, which takes 0.1 ms at this limit.
"""

NAME_BYTES_MAX: Final = 512
LABEL_BYTES_MAX: Final = 256
"""The maximum size of a lock holder's label, in bytes of UTF-8. ``NAME_BYTES_MAX`` limits a lock's name likewise."""

UNCLAIMED_MS: Final = 5000
"""How long a waiter that has just been granted a lock has to renew it, before it loses the lock again.

The time is long enough to outlast a leader election. It equals ``dkv.store.locks.PLACE_S``, the time for which a waiter
keeps its place in the queue without repeating its request.
"""

GRANTS_KEPT: Final = 4096
"""How many of the most recent lock grants are remembered, so that the waiting clients can be woken.

The store checks for new grants after each iteration of the node's Raft loop. No grant is missed, because one iteration
makes fewer grants than this. The list of grants is not part of the replicated state.
"""


class Claim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client that holds a lock or waits for it.

    ``id`` identifies the client, and ``label`` is the description of it that other clients see. ``until_ms`` is the
    time, on the state's clock, at which a holder loses the lock or a waiter loses its place in the queue. A ``ttl_ms``
    of 0 means that an admin has revoked the grant.
    """

    id: str
    label: str
    ttl_ms: int
    until_ms: int

    @property
    def is_revoked(self) -> bool:
        """Whether an admin revoked this grant. The holder then keeps the lock until it expires, but cannot renew it."""
        return self.ttl_ms == 0


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A held lock. ``token`` is the fencing token of the holder's grant, and ``waiting`` is in order of arrival."""

    token: int
    holder: Claim
    waiting: tuple[Claim, ...] = ()


class Grant(NamedTuple):
    """The lock ``name`` was granted to the client ``id``, with this fencing token."""

    token: int
    name: str
    id: str


class _LockRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The value of a ``LOCK`` command."""

    id: str
    label: str
    wait_ms: int


_AT_ONCE: Final = "now"
"""The value of a ``REVOKE_LOCK`` command that takes the lock from its holder at once, instead of at its expiry."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_request: Final = msgspec.msgpack.Decoder(_LockRequest).decode


def lock(name: str, id: str, ttl_ms: int, *, label: str = "", wait_ms: int = 0, command_id: str = "") -> Command:
    """Build the command that acquires a lock or, if another client holds it, waits in its queue for ``wait_ms``.

    If the current holder sends this command, the lock is renewed. If a client that is already waiting sends it, that
    client keeps its place in the queue. Raises ``BadRequest`` or ``TooLarge``.
    """
    _validate(name, id, ttl_ms, command_id)
    if _size("label", label) > LABEL_BYTES_MAX:
        raise TooLarge(f"The label has more than {LABEL_BYTES_MAX} bytes of UTF-8. Nothing was done.")
    return Command(Op.LOCK, name, _encode(_LockRequest(id, label, wait_ms)), ANY_REVISION, ttl_ms, command_id)


def renew_lock(name: str, id: str, ttl_ms: int, token: int, command_id: str = "") -> Command:
    """Build the command that renews a lock, so that it expires ``ttl_ms`` after the command is applied.

    ``token`` is the fencing token that the holder received with the lock. Raises ``BadRequest`` or ``TooLarge``.
    """
    _validate(name, id, ttl_ms, command_id)
    return Command(Op.RENEW_LOCK, name, id, token, ttl_ms, command_id)


def unlock(name: str, id: str, command_id: str = "") -> Command:
    """Make the command that releases a lock or leaves its queue. Raises ``BadRequest`` or ``TooLarge``."""
    _validate(name, id, 1, command_id)
    return Command(Op.UNLOCK, name, id, ANY_REVISION, 0, command_id)


def revoke_lock(name: str, token: int | None, *, at_once: bool, command_id: str = "") -> Command:
    """Build the command that revokes a lock, so that its holder cannot renew it any more.

    ``token`` is the fencing token of the grant to revoke, or None for the current grant. With ``at_once``, the holder
    loses the lock immediately. Raises ``BadRequest`` or ``TooLarge``.
    """
    validate_name(name)
    validate_id(command_id)
    if at_once and token is None:
        raise BadRequest(
            "To release a lock immediately, give its holder's token: it may have changed hands since you looked. "
            "Nothing was done."
        )
    cas = ANY_REVISION if token is None else token
    return Command(Op.REVOKE_LOCK, name, _AT_ONCE if at_once else "", cas, 0, command_id)


def claimant(command: Command) -> str:
    """Return the id of the requesting client in a command made by ``lock``."""
    assert isinstance(command.value, bytes), f"{command.op.name} carries no claim"
    return _decode_request(command.value).id


def validate_name(name: str) -> None:
    """Raise ``BadRequest`` or ``TooLarge`` for an invalid name of a lock."""
    if not name:
        raise BadRequest("The lock's name is missing; put it in the path, as /v1/locks/NAME.")
    if name.startswith(SYSTEM_PREFIX):
        raise BadRequest("The name of the lock begins with a NUL character; such names belong to dkv itself.")
    if _size("name", name) > NAME_BYTES_MAX:
        raise TooLarge(f"The name of the lock has more than {NAME_BYTES_MAX} bytes of UTF-8. Nothing was done.")


def _validate(name: str, id: str, ttl_ms: int, command_id: str) -> None:
    validate_name(name)
    validate_id(command_id)
    _size("id", id)
    if not 1 <= len(id) <= ID_LENGTH_MAX:
        raise BadRequest(
            f"A lock needs an id of 1 to {ID_LENGTH_MAX} characters that no other client uses, such as a UUID. "
            "Nothing was done."
        )
    if not 1 <= ttl_ms <= TTL_MS_MAX:
        raise BadRequest(
            "A lock needs a time to live, after which it is free again if its holder died. Nothing was done."
        )


def _size(what: str, text: str) -> int:
    try:
        return utf8_bytes(text)
    except UnicodeEncodeError:
        raise BadRequest(f"The {what} holds a lone surrogate, which UTF-8 cannot express.") from None


class Locks:
    """All locks of the cluster.

    ``token`` is the newest grant's fencing token, ``count`` the number of holders and waiters, and ``grants`` has the
    newest grants, oldest first.
    """

    __slots__ = (
        "_digest",
        "_expiries",
        "_hashes",
        "_kept_since",
        "_locks",
        "count",
        "grants",
        "keeps_grants",
        "must_be_claimed",
        "token",
    )

    def __init__(self) -> None:
        self.token = 0
        self.count = 0
        self.grants: deque[Grant] = deque(maxlen=GRANTS_KEPT)
        self.must_be_claimed = False
        """Whether a waiter that is granted a lock must renew it within ``UNCLAIMED_MS`` to keep it.

        This frees the lock early if the waiter has died.
        True from feature level 5 on.
        """
        self.keeps_grants = False
        """Whether a lock's expiry is never moved earlier when its holder requests the lock again.

        Otherwise a delayed old request could shorten the lock, after the reply to a newer request had promised a later
        expiry. True from feature level 7 on.
        """
        self._kept_since = 0
        """The fencing token of the newest grant that has been dropped from ``grants``."""
        self._locks: dict[str, Lock] = {}
        self._hashes: dict[str, int] = {}
        self._expiries = Expiries()
        self._digest = 0

    # Writing

    def execute(self, command: Command, index: int, clock_ms: int) -> Result:
        """Apply a lock command from the log entry at ``index``. Raises ``BadBatch`` if the command's value is
        malformed.

        In the result, ``revision`` is the fencing token of the lock's holder, even if that is another client. ``found``
        says whether the requesting client now holds the lock. For a release, ``found`` says whether that client held
        the lock before.
        """
        self._expire_if_due(command.key, index, clock_ms)
        if command.op is Op.LOCK:
            return self._acquire(command, index, clock_ms)
        if command.op is Op.REVOKE_LOCK:
            return self._revoke(command, index, clock_ms)
        if not isinstance(command.value, str):
            raise BadBatch("the id of the lock's holder is not text")
        if command.op is Op.RENEW_LOCK:
            return self._renew(command, clock_ms)
        return self._release(command, index, clock_ms)

    def _acquire(self, command: Command, index: int, clock_ms: int) -> Result:
        try:
            request = _decode_request(command.value)  # type: ignore[arg-type]
        except (*UNREADABLE, TypeError) as error:
            raise BadBatch(f"the lock request cannot be decoded: {error}") from None
        name = command.key
        lock = self._locks.get(command.key)
        claim = Claim(request.id, request.label, command.ttl_ms, clock_ms + request.wait_ms)
        if lock is None:
            if self.count >= CLAIMS_MAX:
                return Result(Code.BUSY, 0, False)
            self._put(name, self._grant(name, claim, (), index, clock_ms + claim.ttl_ms))
        elif lock.holder.id == claim.id:
            if lock.holder.is_revoked:
                return Result(Code.LOCK_LOST, lock.token, False)
            until_ms = max(clock_ms + claim.ttl_ms, lock.holder.until_ms if self.keeps_grants else 0)
            held = msgspec.structs.replace(claim, until_ms=until_ms)
            self._put(name, Lock(lock.token, held, _waiting(lock, clock_ms)))
        else:
            waiting = _queue_with(_waiting(lock, clock_ms), claim, wants_to_wait=request.wait_ms > 0)
            if len(waiting) > WAITING_MAX or self.count + len(waiting) - len(lock.waiting) > CLAIMS_MAX:
                return Result(Code.BUSY, lock.token, False)
            self._put(name, Lock(lock.token, lock.holder, waiting))
            return Result(Code.LOCKED, lock.token, False)
        return Result(Code.OK, self._locks[name].token, True)

    def _renew(self, command: Command, clock_ms: int) -> Result:
        lock = self._locks.get(command.key)
        if lock is None or lock.token != command.cas or lock.holder.id != command.value or lock.holder.is_revoked:
            return Result(Code.LOCK_LOST, 0 if lock is None else lock.token, False)
        held = msgspec.structs.replace(lock.holder, ttl_ms=command.ttl_ms, until_ms=clock_ms + command.ttl_ms)
        self._put(command.key, Lock(lock.token, held, _waiting(lock, clock_ms)))
        return Result(Code.OK, lock.token, True)

    def _release(self, command: Command, index: int, clock_ms: int) -> Result:
        name = command.key
        lock = self._locks.get(command.key)
        if lock is not None and lock.holder.id == command.value:
            self._put(name, self._pass_on(name, lock, index, clock_ms))
            return Result(Code.OK, lock.token, True)
        if lock is not None:
            left = tuple(claim for claim in lock.waiting if claim.id != command.value)
            if len(left) < len(lock.waiting):
                self._put(name, Lock(lock.token, lock.holder, left))
        return Result(Code.OK, 0 if lock is None else lock.token, False)

    def _revoke(self, command: Command, index: int, clock_ms: int) -> Result:
        """Revoke a lock from its holder.

        In the result, ``revision`` is the holder's fencing token, and ``found`` says whether the lock was held.
        """
        name = command.key
        lock = self._locks.get(command.key)
        if lock is None:
            return Result(Code.OK, 0, False)
        if command.cas not in (ANY_REVISION, lock.token):
            return Result(Code.CAS_MISMATCH, lock.token, True)
        if command.value == _AT_ONCE:
            self._put(name, self._pass_on(name, lock, index, clock_ms))
        else:
            self._put(name, Lock(lock.token, msgspec.structs.replace(lock.holder, ttl_ms=0), lock.waiting))
        return Result(Code.OK, lock.token, True)

    def sweep(self, index: int, clock_ms: int, count_max: int) -> None:
        """Release up to ``count_max`` expired locks, and grant each to its next waiter. Called as a log entry
        begins.
        """
        for name in self._expiries.take(clock_ms, count_max):
            self._replace(name, self._pass_on(name, self._locks[name], index, clock_ms))

    def _expire_if_due(self, name: str, index: int, clock_ms: int) -> None:
        """If this lock has expired and ``sweep`` has not handled it yet, release it and grant it to its next waiter."""
        lock = self._locks.get(name)
        if lock is not None and lock.holder.until_ms <= clock_ms:
            self._put(name, self._pass_on(name, lock, index, clock_ms))

    def _pass_on(self, name: str, lock: Lock, index: int, clock_ms: int) -> Lock | None:
        """Grant the lock to its first remaining waiter. Returns None if there is none."""
        waiting = _waiting(lock, clock_ms)
        if not waiting:
            return None
        ttl_ms = min(waiting[0].ttl_ms, UNCLAIMED_MS) if self.must_be_claimed else waiting[0].ttl_ms
        return self._grant(name, waiting[0], waiting[1:], index, clock_ms + ttl_ms)

    def _grant(self, name: str, claim: Claim, waiting: tuple[Claim, ...], index: int, until_ms: int) -> Lock:
        # One entry may grant a lock more than once, so its index alone would not tell the holders apart.
        self.token = max(index, self.token + 1)
        if len(self.grants) == GRANTS_KEPT:
            self._kept_since = self.grants[0].token
        self.grants.append(Grant(self.token, name, claim.id))
        return Lock(self.token, msgspec.structs.replace(claim, until_ms=until_ms), waiting)

    def _put(self, name: str, lock: Lock | None) -> None:
        old = self._locks.get(name)
        if old is not None:
            self._expiries.discard(name, old.holder.until_ms)
        self._replace(name, lock)

    def _replace(self, name: str, lock: Lock | None) -> None:
        """Store or remove a lock. The caller has already taken ``name`` out of ``_expiries``."""
        old = self._locks.pop(name, None)
        if old is not None:
            self.count -= 1 + len(old.waiting)
            self._digest -= self._hashes.pop(name)
        if lock is not None:
            self._locks[name] = lock
            self._hashes[name] = _hash(name, lock)
            self._digest += self._hashes[name]
            self.count += 1 + len(lock.waiting)
            self._expiries.add(name, lock.holder.until_ms)

    # Reading

    def get(self, name: str, clock_ms: int) -> Lock | None:
        """Return the lock ``name``, or None if it is free or has expired. Waiters that have timed out are left out."""
        lock = self._locks.get(name)
        if lock is None or lock.holder.until_ms <= clock_ms:
            return None
        return Lock(lock.token, lock.holder, _waiting(lock, clock_ms))

    def page(self, prefix: str, after: str, limit: int, clock_ms: int) -> list[tuple[str, Lock]]:
        """The first ``limit`` held locks whose names have this prefix and sort after ``after``."""
        names = (
            name
            for name, lock in self._locks.items()
            if name > after and name.startswith(prefix) and lock.holder.until_ms > clock_ms
        )
        return [(name, lock) for name in nsmallest(limit, names) if (lock := self.get(name, clock_ms)) is not None]

    def grants_since(self, token: int) -> list[Grant] | None:
        """Return the lock grants made after the grant with the fencing token ``token``, oldest first.

        Returns None if some of them are too old to be still in ``grants``.
        """
        if token < self._kept_since:
            return None
        newer = list(takewhile(lambda grant: grant.token > token, reversed(self.grants)))
        return newer[::-1]

    def next_expiry_ms(self) -> int | None:
        """Return when ``sweep`` next has an expired lock to release, or None if never (see ``Expiries.next_ms``)."""
        return self._expiries.next_ms()

    @property
    def digest(self) -> int:
        """The contribution of the locks to the state's hash.

        It is 0 until a lock is first granted, so that the hash matches that of dkv versions without locks.
        """
        return self._digest + _hash_token(self.token)

    def recompute_digest(self) -> int:
        """Compute ``digest`` from scratch."""
        return sum(_hash(name, lock) for name, lock in self._locks.items()) + _hash_token(self.token)

    # Snapshots

    def items(self) -> list[tuple[str, Lock]]:
        """All locks as of this call."""
        return list(self._locks.items())

    def restore(self, token: int, locks: list[tuple[str, Lock]]) -> None:
        """Add locks from a checkpoint. None of them may be present yet."""
        self.token = self._kept_since = token
        for name, lock in locks:
            self._replace(name, lock)

    def retire(self, step: int) -> Iterator[None]:
        """Drop everything, yielding after each ``step`` locks."""
        while self._locks:
            for _ in range(min(step, len(self._locks))):
                self._locks.popitem()
            yield


def _waiting(lock: Lock, clock_ms: int) -> tuple[Claim, ...]:
    """Return the lock's waiters that have not timed out at ``clock_ms``."""
    if all(claim.until_ms > clock_ms for claim in lock.waiting):
        return lock.waiting
    return tuple(claim for claim in lock.waiting if claim.until_ms > clock_ms)


def _queue_with(waiting: tuple[Claim, ...], claim: Claim, *, wants_to_wait: bool) -> tuple[Claim, ...]:
    """Return a lock's queue of waiters, updated for a lock request from the client in ``claim``.

    A new client is appended. A client that is already in the queue keeps its place. If ``wants_to_wait`` is false, the
    client is left out of the queue.
    """
    if not wants_to_wait:
        return tuple(other for other in waiting if other.id != claim.id)
    if any(other.id == claim.id for other in waiting):
        return tuple(claim if other.id == claim.id else other for other in waiting)
    return (*waiting, claim)


def _hash(name: str, lock: Lock) -> int:
    return hash_part(_encode((name, lock)))


def _hash_token(token: int) -> int:
    return hash_part(_encode((token,))) if token else 0


def parts(items: list[tuple[str, Lock]], size: int) -> Iterator[list[tuple[str, Lock]]]:
    """Divide locks into lists of up to ``size`` holders and waiters, with at least one lock in each."""
    part: list[tuple[str, Lock]] = []
    claims = 0
    for name, lock in items:
        claims += 1 + len(lock.waiting)
        if part and claims > size:
            yield part
            part = []
            claims = 1 + len(lock.waiting)
        part.append((name, lock))
    if part:
        yield part
