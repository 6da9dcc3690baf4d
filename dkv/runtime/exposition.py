"""Writes metrics in the formats of Prometheus and OpenMetrics. Only this module imports prometheus_client.

prometheus_client needs about 8 ms to format a node's 500 lines, mostly to escape names and labels that never change. So
it is used only once per metric, to produce a template. Each scrape then fills the current values into the templates.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final, Literal, NamedTuple

from prometheus_client import ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from dkv.runtime.counters import Distribution

Kind = Literal["counter", "gauge", "histogram", "info"]
Labels = tuple[str, ...]

TEMPLATES_MAX: Final = 512
"""The maximum number of cached output templates. There is one template for each metric and output format.

This is enough for a node's roughly 100 metrics in several formats.
"""
_SUFFIXES: Final = {"counter": ("_total",), "gauge": (), "histogram": ("_bucket", "_count", "_sum"), "info": ("_info",)}


class Family(NamedTuple):
    """One metric. ``series`` maps each tuple of label values to a number, or to a ``Distribution`` for a histogram."""

    kind: Kind
    name: str
    text: str
    series: Mapping[Labels, float | Distribution]
    labels: Labels = ()

    @property
    def names(self) -> set[str]:
        """The metric's name, and the names of its samples."""
        return {self.name, *(self.name + suffix for suffix in _SUFFIXES[self.kind])}


class ProcessMetrics:
    """The standard ``process_*`` metrics. There are none on a system without ``/proc``."""

    def __init__(self) -> None:
        self._collector = ProcessCollector(registry=None)

    def families(self) -> Iterator[Family]:
        for metric in self._collector.collect():
            kind: Kind = "counter" if metric.type == "counter" else "gauge"
            yield Family(kind, metric.name, metric.documentation, {(): metric.samples[0].value})


def encode(families: Iterable[Family], accept: str) -> tuple[bytes, str]:
    """Return the body and content type of a scrape, in the format that the ``Accept`` header asks for."""
    encoder, content_type = choose_encoder(accept)
    parts = []
    for family in families:
        template = _template(accept, family.kind, family.name, family.text, family.labels, tuple(family.series))
        parts.append(template % tuple(map(floatToGoString, _numbers(family))))
    ending = encoder(_Metrics())
    return "".join(parts).encode() + ending, content_type


def _numbers(family: Family) -> list[float]:
    """Return the samples' values in the order of the template's lines."""
    numbers: list[float] = []
    for value in family.series.values():
        if isinstance(value, Distribution):
            counts = [count for _, count in value.buckets()]
            numbers += [*counts, counts[-1], value.sum_s]
        else:
            numbers.append(value)
    return numbers


@lru_cache(TEMPLATES_MAX)
def _template(accept: str, kind: Kind, name: str, text: str, labels: Labels, series: tuple[Labels, ...]) -> str:
    """Return a metric's lines, with ``%s`` in place of each value."""
    encoder, _ = choose_encoder(accept)
    ending = encoder(_Metrics())
    written = encoder(_Metrics(_without_values(kind, name, text, labels, series))).removesuffix(ending)
    template = ""
    for line in written.decode().replace("%", "%%").split("\n")[:-1]:
        template += f"{line}\n" if line.startswith("#") else f"{line.rpartition(' ')[0]} %s\n"
    return template


def _without_values(kind: Kind, name: str, text: str, labels: Labels, series: tuple[Labels, ...]) -> Metric:
    if kind == "histogram":
        histogram = HistogramMetricFamily(name, text, labels=labels)
        for values in series:
            histogram.add_metric(values, Distribution().buckets(), 0)
        return histogram
    if kind == "info":
        info = InfoMetricFamily(name, text, labels=labels)
        for values in series:
            info.add_metric(values, {})
        return info
    metric = (CounterMetricFamily if kind == "counter" else GaugeMetricFamily)(name, text, labels=labels)
    for values in series:
        metric.add_metric(values, 0)
    return metric


class _Metrics(Collector):
    def __init__(self, *metrics: Metric) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self._metrics
