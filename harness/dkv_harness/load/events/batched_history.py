"""``BatchedHistory`` keeps the recorded clients' history of a long test in little memory. Pure.

Keys are judged one by one, and the clients never return to a key. So the history is divided into *batches* of
consecutive keys, each of which can be judged alone. A batch is compressed once all its operations have ended.
"""

import zlib
from collections.abc import Iterator

import msgspec

from dkv_harness.history.events import Event

OPERATIONS_PER_KEY = 6
"""The number of operations after which the clients move on to a new key.

With a single key, a later write would overwrite a lost write, and the final reads could not detect the loss.
"""
KEYS_PER_BATCH = 2_000
"""The number of keys in one batch of the history.

The clients use that many in about seven minutes. Checking one batch for linearizability takes about 10 MiB.
"""


class BatchedHistory:
    """The recorded history of client operations, stored in compressed batches of keys.

    ``key_of`` chooses the key for each operation. All keys start with ``prefix``.
    """

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._open: dict[int, list[Event]] = {}
        self._compressed: dict[int, bytes] = {}

    def key_of(self, operation: int) -> str:
        """Return the key for the operation with this number. The numbers must count from 0, without gaps."""
        return f"{self._prefix}{operation // OPERATIONS_PER_KEY}"

    def add(self, event: Event) -> None:
        assert event.key is not None, "each operation of the recorded clients has a key"
        batch = int(event.key.removeprefix(self._prefix)) // KEYS_PER_BATCH
        events = self._open.setdefault(batch, [])
        events.append(event)
        if len(events) == 2 * OPERATIONS_PER_KEY * KEYS_PER_BATCH:  # Each operation has a start and an end.
            self._compressed[batch] = zlib.compress(msgspec.msgpack.encode(self._open.pop(batch)))

    def batches(self) -> Iterator[list[Event]]:
        """Yield the events of each batch in their recorded order, the oldest batch first."""
        for batch in sorted([*self._compressed, *self._open]):
            if batch in self._open:
                yield [*self._open[batch]]
            else:
                yield msgspec.msgpack.decode(zlib.decompress(self._compressed[batch]), type=list[Event])
