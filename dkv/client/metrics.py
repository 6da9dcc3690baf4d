"""Shows a client's calls, mirrors and lost locks as metrics of prometheus-client: ``instrument(client)``.

``dkv.client`` does not import this module, so that other programs do not pay for importing prometheus-client.
"""

import threading
from collections.abc import Iterable
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from dkv.client.observers import FinishedCall, Observers
from dkv.client.settings import Configured
from dkv.runtime.counters import BUCKETS_S

__all__ = ["instrument"]

_LABELS: Final = ("client", "command", "background")

_series_by_registry: Final[WeakKeyDictionary[CollectorRegistry, _ClientSeries]] = WeakKeyDictionary()
_lock: Final = threading.Lock()


def instrument[C: Configured[Any]](client: C, registry: CollectorRegistry = REGISTRY) -> C:
    """Add a ``Client`` or an ``AsyncClient`` to the metrics of ``registry``, and return it.

    Every series has the client's name as the label ``client``. The client's own ``on_call`` is still called.

    - ``dkv_client_calls_total``: by ``command``, ``background``, and the ``error``'s code, which is "" for a success.
    - ``dkv_client_attempts_total``, ``dkv_client_call_duration_seconds``: by ``command`` and ``background``.
    - ``dkv_client_mirror_trouble``, ``dkv_client_mirror_age_seconds``: of the open mirrors, by ``prefix``. They are
      read at each scrape, so the multiprocess mode of prometheus-client does not have them.
    - ``dkv_client_locks_lost_total``: the locks that expired or were revoked while the client held them.
    """
    with _lock:
        if registry not in _series_by_registry:
            _series_by_registry[registry] = _ClientSeries(registry)
        _series_by_registry[registry].add(client._session.observers, client._session.name)
    return client


class _ClientSeries(Collector):
    """The metrics of all clients in one registry, which takes each name only once."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._names: WeakKeyDictionary[Observers, str] = WeakKeyDictionary()
        self._calls = Counter("dkv_client_calls", "Calls that have ended.", (*_LABELS, "error"), registry=registry)
        self._attempts = Counter("dkv_client_attempts", "Requests that calls have begun.", _LABELS, registry=registry)
        self._durations = Histogram(
            "dkv_client_call_duration_seconds",
            "Calls, with all retries.",
            _LABELS,
            registry=registry,
            buckets=BUCKETS_S,
        )
        self._lost_locks = Counter("dkv_client_locks_lost", "Locks lost while held.", ("client",), registry=registry)
        registry.register(self)

    def add(self, observers: Observers, name: str) -> None:
        if observers not in self._names:
            self._names[observers] = name
            observers.of_calls += (partial(self._count, name),)
            observers.of_lost_locks += (self._lost_locks.labels(name).inc,)

    def _count(self, name: str, call: FinishedCall) -> None:
        labels = (name, call.command, "true" if call.is_background else "false")
        self._calls.labels(*labels, call.error or "").inc()
        self._attempts.labels(*labels).inc(call.attempts)
        self._durations.labels(*labels).observe(call.duration_s)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics of the open mirrors. Of several with the same labels, the worst counts."""
        troubles: dict[tuple[str, str], float] = {}
        ages_s: dict[tuple[str, str], float] = {}
        for observers, name in self._names.copy().items():
            for mirror in observers.open_mirrors():
                labels = (name, mirror._prefix)
                troubles[labels] = max(troubles.get(labels, 0.0), float(mirror.trouble is not None))
                ages_s[labels] = max(ages_s.get(labels, 0.0), mirror.age_s)
        yield _gauge("dkv_client_mirror_trouble", "1 while a mirror may be behind the cluster.", troubles)
        yield _gauge("dkv_client_mirror_age_seconds", "The time since a node confirmed a mirror's keys.", ages_s)


def _gauge(name: str, text: str, values: dict[tuple[str, str], float]) -> Metric:
    gauge = GaugeMetricFamily(name, text, labels=("client", "prefix"))
    for labels, value in values.items():
        gauge.add_metric(labels, value)
    return gauge
