"""An option of a cluster is declared once, and reaches every command, file and refusal from there."""

import json
import math
from dataclasses import replace

import pytest
from dkv_harness.cluster.configuration import roster
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.cluster.configuration.spec import KEYWORDS, SWITCHES, ClusterSpec
from dkv_harness.errors import UsageError
from dkv_harness.experiment.files import RunFiles, load_manifest, new_manifest

from tests.harness.chaos.runs import planned
from tests.harness.subcommands import SUBCOMMANDS


@pytest.mark.parametrize("command", ["up", "chaos", "scenario"])
def test_every_command_that_starts_nodes_has_all_node_options(command):
    assert {*SWITCHES} <= {option.name for option in SUBCOMMANDS[command].params}


def test_the_pytest_fixture_still_accepts_all_keyword_arguments_of_earlier_releases():
    released = "system node_command port_offset groups replicas zones tls tokens fuse writeback_s"
    assert {*released.split()} <= KEYWORDS


def test_a_cluster_spec_is_stored_as_flat_manifest_fields_and_loaded_again(tmp_path):
    spec = ClusterSpec(node_command="node", tokens=True, layout=Layout(3, 3, ("a", "b")), writeback_s=math.inf)
    plan, operations = planned(1, "")
    RunFiles(tmp_path, new_manifest(plan, spec), plan, operations).close()
    written = json.loads((tmp_path / "manifest.json").read_text())
    names = ("node_command", "tls", "tokens", "groups", "replicas", "fuse", "writeback_s")
    assert [written[name] for name in names] == ["node", False, True, 3, 3, False, None]
    assert load_manifest(tmp_path).cluster == replace(spec, system=plan.system, writeback_s=None)


@pytest.mark.parametrize("field", [{"tls": "perhaps"}, {"groups": 0}, {"replicas": "many"}, {"seed": None}])
def test_a_manifest_with_a_wrong_field_is_refused(tmp_path, field):
    plan, operations = planned(1, "")
    RunFiles(tmp_path, new_manifest(plan, ClusterSpec()), plan, operations).close()
    file = tmp_path / "manifest.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | field))
    with pytest.raises(UsageError):
        load_manifest(tmp_path)


def test_a_roster_file_keeps_the_options():
    made = roster.new_roster(1, 0, ("dkv",), **ClusterSpec(tokens=True).node_options())
    assert roster.decode(roster.encode(made)) == made


@pytest.mark.parametrize("options", [{"tls": True, "tokens": True}, {"encrypted": True}, {"groups": 2}])
def test_dkv_only_options_are_refused_for_another_system(options):
    with pytest.raises(UsageError, match="for dkv, not for etcd"):
        ClusterSpec.of(options).check_fits("etcd")
