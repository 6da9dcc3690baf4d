"""The conditions of a cluster: which flags its nodes get, and what is refused."""

import math

import pytest
import yaml
from dkv_harness.cluster.access import links
from dkv_harness.cluster.configuration import conditions, roster
from dkv_harness.cluster.configuration.node_flags import Home, command_line
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import UsageError
from dkv_harness.interfaces import Shape

from dkv.config import STATE_SHARE
from dkv.runtime.memory import parse_size
from tests.hosts.examples import DEPLOY

OF_KUBERNETES = {"--id", "--advertise", "--advertise-rest", "--join", "--initial-members", "--shutdown-delay"}
"""How pods find each other, and how long a Service takes to forget one."""


def flags_of(**options):
    home = Home("data", "FILE", certificate="FILE", key="FILE", authority="FILE", root_token="FILE", secret="FILE")
    kept = roster.decode(roster.encode(roster.new_roster(1, 0, ("serve",), **options)))
    _, *words = command_line(kept, "n1", home)
    return set(zip(words[::2], words[1::2], strict=True))


def test_the_production_option_uses_the_same_settings_as_the_kubernetes_example():
    resources = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    (pods,) = [each for each in resources if each["kind"] == "StatefulSet"]
    (container,) = pods["spec"]["template"]["spec"]["containers"]
    settings = dict(word.split("=") for word in container["args"][1:])
    for variable in container["env"]:
        if variable["name"].startswith("DKV_"):
            settings["--" + variable["name"][4:].lower().replace("_", "-")] = variable["value"]
    memory_bytes = parse_size(container["resources"]["limits"]["memory"])
    expected = {"--state-bytes-max": str(int(STATE_SHARE * memory_bytes))}
    for flag in settings.keys() - OF_KUBERNETES:
        expected[flag] = "FILE" if settings[flag].startswith("/") else settings[flag]
    assert dict(flags_of(production=True) - flags_of()) == expected


def test_each_node_gets_a_link_delay_of_half_the_configured_round_trip_time():
    added = flags_of(round_trip_s=0.001, flush_s=0.002) - flags_of()
    assert added == {("--link-delay", "0.0005"), ("--flush-delay", "0.002")}
    assert flags_of(round_trip_s=0, flush_s=0) == flags_of()


@pytest.mark.parametrize("delay_s", [-0.001, 2, math.nan, "2ms"])
def test_an_impossible_delay_is_refused(delay_s):
    with pytest.raises(UsageError, match="flush_s takes a number of seconds from 0 to"):
        ClusterSpec(flush_s=delay_s)


def test_a_delay_that_timers_cannot_produce_accurately_gets_a_warning(monkeypatch):
    monkeypatch.setattr(conditions.linux, "has_timers", lambda: True)
    assert conditions.inexact(link_s=0.00025, flush_s=0) == []
    assert "below 0.25 ms" in conditions.inexact(flush_s=0.0001)[0]
    monkeypatch.setattr(conditions.linux, "has_timers", lambda: False)
    assert "whole milliseconds" in conditions.inexact(link_s=0.001)[0]


def test_a_short_link_delay_is_configured_at_the_receiver():
    shapes = {("n1", "n2"): Shape(delay_s=0.0005)}
    documents = links.documents(["n1", "n2"], [], shapes)
    assert documents == {"n1": {}, "n2": {"n1": {"receive": {"delay_s": 0.0005}}}}
    assert links.understood(documents).shapes == shapes


@pytest.mark.parametrize(("text", "share"), [("0.15", 0.15), (".5", 0.5), ("150m", 0.15), ("2", 2), ("0", 0)])
def test_parse_cpu_converts_each_notation_to_a_share_of_a_core(text, share):
    assert conditions.parse_cpu(text) == share


@pytest.mark.parametrize("text", ["", "15", "15%", "0.001", "0.15m", "-1", "nan", "1ms"])
def test_an_impossible_cpu_flag_is_refused(text):
    with pytest.raises(ValueError, match="expected a share of a core"):
        conditions.parse_cpu(text)


@pytest.mark.parametrize("share", [-1, 15, math.nan, "0.15", True])
def test_an_invalid_cpu_share_in_the_cluster_spec_is_refused(share):
    with pytest.raises(UsageError, match="cpu takes a share of a core"):
        ClusterSpec(cpu=share)
