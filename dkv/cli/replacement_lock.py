"""The lock by which runs of ``dkv import --replace`` for the same prefix take turns.

Two runs that scan at the same time would each write a difference from the old keys, and leave a mix of both files.
Comparing revisions cannot prevent that, because the two differences may have no key in common.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dkv.cli.commands import complain
from dkv.cli.importer import BATCH_BYTES_MAX, SLOWEST_BYTES_PER_S
from dkv.client.locking.lock_objects import Lock
from dkv.client.requests.advice import WAIT_LONGER
from dkv.client.sync import Client
from dkv.client.waits import is_outage
from dkv.errors import DkvError, Locked, LockLost, NoSpace, UnknownOutcome, Unreachable

SUFFIX: Final = ":replace"
"""The lock's name is the prefix and this suffix.

So a token that may write the prefix may take the lock, and ``dkv lock PREFIX`` around the command is another lock.
"""

TTL_S_MIN: Final = 10.0
"""A run adds the time that its write may take on a slow link, because the renewals wait behind that write."""

OUTAGE_S_MIN: Final = 30.0
"""A run waits for as long as others hold the lock. But it gives up if no node answers at the end of this time."""


@contextmanager
def taking_turns(client: Client, prefix: str, size_bytes: int, timeout_s: float | None) -> Iterator[Callable[[], None]]:
    """Hold the lock of ``prefix`` during the block, or warn if the cluster refuses the lock.

    Yields a function that raises ``LockLost`` if the lock has been lost. Call it before writing about ``size_bytes``.
    """
    ttl_s = TTL_S_MIN + min(size_bytes, BATCH_BYTES_MAX) // SLOWEST_BYTES_PER_S
    lock = _acquire(client, prefix, ttl_s, max(timeout_s or 0.0, OUTAGE_S_MIN))
    if lock is None:
        yield lambda: None
        return

    def check() -> None:
        if not lock.is_held:
            raise LockLost(
                f"Lock {lock.name!r} was lost, so another run may have changed the keys since they were compared. "
                "Nothing was changed; run the command again."
            )

    try:
        yield check
        if not lock.is_held:
            complain(
                f"warning: lock {lock.name!r} was lost during the write, so another run may have written too. "
                "Check the keys with --dry-run."
            )
    finally:
        with suppress(LockLost, KeyboardInterrupt):  # The lock expires anyway, and the block's result must be reported.
            lock.release()


def _acquire(client: Client, prefix: str, ttl_s: float, wait_s: float) -> Lock | None:
    """Return the held lock, or None if the cluster refuses it."""
    name = prefix + SUFFIX
    try:
        return _wait_for(client, name, ttl_s, wait_s)
    except DkvError as error:
        if _is_refusal(error):
            complain(
                f"warning: continuing without lock {name!r}, which the cluster has refused with {error.code}. "
                "Let no other run replace this prefix at the same time."
            )
            return None
        message = f"Lock {name!r} could not be acquired. {error.message} No key was changed."
        if isinstance(error, UnknownOutcome):  # That outcome is the lock's, and would be read as that of the keys.
            raise Unreachable(message) from None
        error.message = message
        raise


def _wait_for(client: Client, name: str, ttl_s: float, wait_s: float) -> Lock:
    """Wait for the lock. The first request does not wait, because a wait would retry a refusal for lack of space."""
    try:
        return client.lock(name, ttl=ttl_s, timeout=0).acquire()
    except Locked as error:
        complain(error.message.replace(WAIT_LONGER, "Waiting for it."))
    except DkvError as error:
        if _is_refusal(error):
            raise
    while True:
        with suppress(Locked):
            return client.lock(name, ttl=ttl_s, timeout=wait_s).acquire()


def _is_refusal(error: DkvError) -> bool:
    return isinstance(error, NoSpace) or not is_outage(error)
