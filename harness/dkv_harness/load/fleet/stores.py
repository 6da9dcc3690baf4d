"""``Store`` is what a fleet needs of the system under test. ``DkvStore`` provides it by dkv's Python client."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress

from dkv.client import Client, DkvError, LockLost, Set
from dkv.client.locking import locks
from dkv_harness.load.clients.python_client import failure_code

OnChange = Callable[[str, str | None, int], None]
"""Gets a key, its new value or None if it was removed, and the revision."""


class Failed(Exception):
    """An operation has failed after its client's own retries. ``code`` is its failure code."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class Store(ABC):
    """One client of the store. Each method blocks its greenlet, and may raise Failed."""

    client: Client | None = None
    """dkv's client, if the store is dkv."""

    @abstractmethod
    def write(self, values: Mapping[str, str]) -> None:
        """Set these keys atomically."""

    @abstractmethod
    def write_expiring(self, key: str, value: str, ttl_s: float) -> float:
        """Set a key that nobody renews, and return the TTL that the store has granted."""

    @abstractmethod
    def lock_and_die(self, name: str, ttl_s: float) -> float:
        """Take a free lock, and neither renew nor release it. Return the TTL that the store has granted."""

    @abstractmethod
    def follow(self, prefix: str, on_open: Callable[[], None], on_change: OnChange) -> None:
        """Watch ``prefix`` until killed, and keep the watch going when nodes fail.

        ``on_open`` is called once the watch is open. ``on_change`` is called for each change that is written after
        that.
        """

    @abstractmethod
    def registered(self, key: str, value: str, ttl_s: float) -> AbstractContextManager[Callable[[], int]]:
        """Keep a key alive within a block, and set it again if it has expired.

        The block gets a function that returns the revision at which the key was last set.
        """

    @abstractmethod
    def locked(self, name: str, ttl_s: float) -> AbstractContextManager[Callable[[], bool]]:
        """Wait for a lock, and renew it within a block. The block gets a function that tells whether it is held."""

    @abstractmethod
    def close(self) -> None: ...


class DkvStore(Store):
    client: Client

    def __init__(self, client: Client, timeout_s: float) -> None:
        self.client = client
        self._timeout_s = timeout_s

    def write(self, values: Mapping[str, str]) -> None:
        with _failing():
            if len(values) == 1:
                ((key, value),) = values.items()
                self.client.set(key, value)
                return
            for answer in self.client.batch([Set(key, value) for key, value in values.items()]):
                if isinstance(answer, DkvError):
                    raise answer

    def write_expiring(self, key: str, value: str, ttl_s: float) -> float:
        with _failing():
            self.client.set(key, value, ttl=ttl_s)
        return ttl_s

    def lock_and_die(self, name: str, ttl_s: float) -> float:
        """The client's ``Lock`` always renews, so this sends only the request with which it acquires."""
        request = locks.ask(name, locks.random_id(), ttl_s, 0, "dead instance", locks.random_id())
        with _failing():
            self.client._ask(request, self._timeout_s)
        return ttl_s

    def follow(self, prefix: str, on_open: Callable[[], None], on_change: OnChange) -> None:
        with _failing(), self.client.watch(prefix) as events:
            on_open()
            for event in events:
                on_change(event.key, event.val if isinstance(event.val, str) else None, event.revision)

    @contextmanager
    def registered(self, key: str, value: str, ttl_s: float) -> Iterator[Callable[[], int]]:
        with _failing(), self.client.ephemeral(key, value, ttl=ttl_s) as registration:
            yield lambda: registration.revision

    @contextmanager
    def locked(self, name: str, ttl_s: float) -> Iterator[Callable[[], bool]]:
        with _failing(), suppress(LockLost), self.client.lock(name, ttl=ttl_s) as held:
            yield lambda: held.is_held

    def close(self) -> None:
        self.client.close()


@contextmanager
def _failing() -> Iterator[None]:
    try:
        yield
    except DkvError as error:
        raise Failed(failure_code(error)) from error
