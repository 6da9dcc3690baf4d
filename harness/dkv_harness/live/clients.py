"""Asks the cluster who its clients are (``GET /v1/top``), for the panel "Clients" of the live page."""

from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial

import msgspec

from dkv.protocol import top
from dkv.protocol.top import TopSample, busiest_clients
from dkv.runtime.daemon_thread import in_thread
from dkv_harness.cluster.access.exchange import Credentials, Unanswered, exchange

SAMPLE_S = 1.0
INTERVAL_S = 2.0
"""A sample begins this often. Sampling costs the nodes time, so they do it only half of the time."""

CLIENTS_MAX = 8
HOLDERS_MAX = 2
"""The page lists the busiest clients, and then a few with the most connections and watches."""


class ClientSampler:
    """Keeps the latest sample of a cluster's clients. Its request runs in a thread, since it takes a second."""

    def __init__(self) -> None:
        self._sample: TopSample | None = None
        self._asking: Future[TopSample | None] | None = None
        self._asked_s = 0.0
        self._failures = 0

    def latest(self, addresses: Sequence[str], credentials: Credentials, now_s: float) -> TopSample | None:
        """Return the last sample, or None if it has failed, and begin the next at one of ``addresses`` if it is due."""
        if self._asking is not None and self._asking.done():
            self._sample = self._asking.result()
            self._failures += self._sample is None
            self._asking = None
        if not addresses:
            self._sample = None
        elif self._asking is None and now_s - self._asked_s >= INTERVAL_S:
            self._asked_s = now_s
            self._asking = in_thread(partial(_ask, addresses[self._failures % len(addresses)], credentials))
        return self._sample


def _ask(address: str, credentials: Credentials) -> TopSample | None:
    path = f"{top.PATH}?time={SAMPLE_S:g}"
    try:
        reply = exchange(address, "GET", path, timeout_s=SAMPLE_S + 2 * top.ANSWER_S, credentials=credentials)
        return for_page(msgspec.json.decode(reply.raw, type=TopSample))
    except Unanswered, ValueError:  # A refusal, as by a node before 0.20, is no sample either.
        return None


def for_page(sample: TopSample) -> TopSample:
    """Keep what the page shows. It has no keys, and not the testbed's own connections, which carry only probes."""
    clients = [each for each in sample.clients if each.name or each.requests_per_s or each.watches]
    shown = busiest_clients(clients, CLIENTS_MAX, HOLDERS_MAX)
    return msgspec.structs.replace(sample, clients=shown, commands=[], keys=[], folders=[])
