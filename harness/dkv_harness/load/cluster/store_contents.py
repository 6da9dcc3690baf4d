"""Fills a dkv cluster with a load test's records, and estimates in advance how much of its quota they will use."""

import math
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from statistics import fmean
from typing import Any

import gevent

from dkv.client import Client
from dkv.errors import DkvError
from dkv.runtime.transfer_window import TransferWindow
from dkv_harness.load.clients import records

IN_FLIGHT_MAX = 4
WINDOW_BYTES_MIN = 4 * 1024
"""The initial limit on the total bytes in flight while keys are preloaded. IN_FLIGHT_MAX limits the requests.

``dkv import`` uses the same limits. On a slow link, larger requests would delay the heartbeats so much that the leader
would be deposed.
"""
COMMAND_BYTES = 50
"""The size in bytes of one set command in a request, not counting its value."""
RECORD_OVERHEAD_BYTES = 175
"""What a node counts against its quota for a record, besides the value: the key, its revision, and Python's objects."""
SAMPLED_KEYS = 32
"""The number of the test's keys that are read before a preload, to estimate how much existing data it overwrites."""

Batch = list[dict[str, Any]]


def write(client: Client, batches: Iterable[Batch], *, is_sharded: bool) -> None:
    """Write the ``batches`` to the store, with several requests in flight at a time. Raises DkvError.

    Each batch is a list of set commands. The commands must all have the same size, and distinct keys.
    """
    window = TransferWindow(WINDOW_BYTES_MIN, IN_FLIGHT_MAX * records.BATCH_BYTES_MAX)
    in_flight: deque[gevent.Greenlet] = deque()

    def send(batch: Batch, window_size: int) -> DkvError | None:
        began_s = time.monotonic()
        try:
            answers = client.batch(batch, atomic=not is_sharded)  # That needs no two-phase commit.
        except DkvError as error:
            return error
        window.record(window_size, time.monotonic() - began_s)
        return next((answer for answer in answers if isinstance(answer, DkvError)), None)

    def wait_for_oldest() -> None:
        if error := in_flight[0].get():
            raise error
        in_flight.popleft()

    try:
        for batch in _split(batches, window):
            room = window.size // (len(batch) * _size_bytes(batch[0]))
            while in_flight and len(in_flight) >= min(room, IN_FLIGHT_MAX):
                wait_for_oldest()
            in_flight.append(gevent.spawn(send, batch, window.size))
        while in_flight:
            wait_for_oldest()
    finally:
        gevent.killall(in_flight)


def _split(batches: Iterable[Batch], window: TransferWindow) -> Iterator[Batch]:
    """Split the batches into parts that are small enough for IN_FLIGHT_MAX of them to fit into the transfer ``window``.

    A part has at least one command.
    """
    for batch in batches:
        rest = batch
        while rest:
            count = max(1, window.size // IN_FLIGHT_MAX // _size_bytes(rest[0]))
            yield rest[:count]
            rest = rest[count:]


def _size_bytes(command: Mapping[str, Any]) -> int:
    return COMMAND_BYTES + len(command["val"])


def quota_share_after(client: Client, keys: int, value_bytes: int, shards: Mapping[str, Any]) -> float:
    """Estimate the share of its quota that a node uses once the records are written. Raises DkvError.

    ``shards`` is the reply of ``/v1/shards``, if the nodes have that route.
    """
    memory = client.status().get("memory") or {}
    node_keys = keys * _greatest_share_of_keys(shards)
    others_bytes = max(0, memory.get("used_bytes", 0) - node_keys * _mean_stored_bytes(client, keys))
    own_bytes = node_keys * (value_bytes + RECORD_OVERHEAD_BYTES)
    return float((others_bytes + own_bytes) / (memory.get("limit_bytes") or math.inf))


def _greatest_share_of_keys(shards: Mapping[str, Any]) -> float:
    slots = Counter[str]()
    for group in shards.get("groups", ()):
        slots.update(dict.fromkeys(group["replicas"], group["slots"]))
    return max(slots.values()) / len(shards["slots"]) if slots else 1.0


def _mean_stored_bytes(client: Client, keys: int) -> float:
    """Estimate how many bytes each of the test's keys already takes in the store, by reading a sample of them.

    A key that does not exist counts as 0 bytes. The sample is evenly spaced, but leaves out the lowest-numbered keys.
    Any previous load test on this store will have written those, even without a preload, so they would make the
    estimate too high.
    """
    numbers = {int(keys * (part + 0.5) / SAMPLED_KEYS) for part in range(SAMPLED_KEYS)}
    values = (client.get(records.key(number)) for number in numbers)
    return fmean(0 if value is None else len(value) + RECORD_OVERHEAD_BYTES for value in values)
