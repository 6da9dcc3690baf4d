"""Templates give the same bytes as prometheus_client."""

from types import SimpleNamespace

import pytest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, InfoMetricFamily
from prometheus_client.exposition import choose_encoder

from dkv.runtime import exposition
from dkv.runtime.counters import Distribution
from dkv.runtime.exposition import Family

ODD = 'a "b" 100%s \\ \n\u2028 ü'


@pytest.mark.parametrize(
    "accept",
    [
        "",
        "application/openmetrics-text",
        "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,text/plain;version=0.0.4;q=0.3",
        "text/plain;version=1.0.0;escaping=dots",
    ],
)
def test_metrics_encoding_equals_that_of_prometheus_client_for_each_scrape(accept):
    durations = Distribution()
    for peers, value in ((["n1"], 0), (["n1"], 12_345_678_901), (["n1", ODD], 0.25), ([], True)):
        durations.observe(value)
        counter = CounterMetricFamily("a_b", ODD, labels=["peer"])
        histogram = HistogramMetricFamily("c_seconds", "c", labels=["peer"])
        for peer in peers:
            counter.add_metric([peer], value)
            histogram.add_metric([peer], durations.buckets(), durations.sum_s)
        theirs = [counter, histogram, GaugeMetricFamily("d", "d", value), InfoMetricFamily("e", "e", {"version": "1"})]
        ours = [
            Family("counter", "a_b", ODD, {(peer,): value for peer in peers}, ("peer",)),
            Family("histogram", "c_seconds", "c", {(peer,): durations for peer in peers}, ("peer",)),
            Family("gauge", "d", "d", {(): value}),
            Family("info", "e", "e", {("1",): 1}, ("version",)),
        ]
        encode, content_type = choose_encoder(accept)
        assert exposition.encode(ours, accept) == (encode(SimpleNamespace(collect=theirs.copy)), content_type)
