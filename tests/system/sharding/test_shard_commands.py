"""A user shards three real nodes by ``dkv shards``, moves things by hand, and sees a group lose its leader."""

import json
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from dkv.cli.main import program
from dkv.client import Client, Event, Retry
from dkv.slots import slot_of
from tests.system.testbed import PATIENCE_S, Testbed
from tests.waiting import eventually


@pytest.mark.parametrize(
    "line", ["set", "set --groups 0", "move-slots 256 2", "move-slots 9-3 2", "move-slots 1, 2", "locate \udcff"]
)
def test_invalid_dkv_shards_commands_exit_with_code_2(line: str) -> None:
    assert CliRunner().invoke(program, ["shards", *line.split()]).exit_code == 2


@pytest.mark.slow
def test_the_shards_command_splits_a_cluster_moves_data_and_reports_a_group_without_a_leader(testbed: Testbed) -> None:
    testbed.verb("up", "3", "-d", "--groups", "1")
    addresses = {member.name: member.rest for member in testbed.survey().members}

    def dkv(line: str) -> str:
        """A busy machine has elections, so what changes something is tried until it succeeds."""
        flags = ["-n", ",".join(addresses.values()), "--timeout", str(PATIENCE_S)]
        return CliRunner().invoke(program, [*line.split(), *flags], catch_exceptions=False).output

    def until(line: str, text: str) -> None:
        eventually(lambda: text if text in (told := dkv(line)) else told, text)

    until("shards", "can lose 1 node\nnot sharded")
    until("shards set --groups 2 --replicas 2", "ok")
    until("shards", "can lose no nodes\nsettled, balance on")
    until("shards set --balance off", "ok")
    until(f"shards move-slots 0-1,{slot_of('k')} 2", "ok, 3 slots moved to group 2\n")
    source, stays = json.loads(dkv("shards -o json"))["groups"][1]["replicas"]
    (target,) = addresses.keys() - {source, stays}
    until(f"shards move-replica 2 {source} {target}", "has ")
    until(f"shards transfer 2 {target}", f"ok, {target} leads")
    row = ["k", str(slot_of("k")), "2", *sorted((stays, target))]
    eventually(lambda: (words := dkv("shards locate k").splitlines()[-1].split())[:3] + words[4:], row)

    events: list[Event] = []
    with Client(addresses[source], PATIENCE_S, retry=Retry(1000), history=events.append) as client:
        eventually(lambda: client.set("k", "v") and events[-1].node != addresses[source], True)
    eventually(lambda: 'dkv_group_keys{group="2"} 1.0' in metrics(addresses[stays]), True)
    assert "dkv_kv_keys 1.0" in metrics(addresses[stays])

    testbed.kill([target])
    until("nodes", f"does not reach {target}: no majority is left in group 2")
    for name in (source, stays):
        until("status", f"group_no_leader: {name} knows no leader of group 2")


def metrics(address: str) -> str:
    with urlopen(f"http://{address}/metrics", timeout=PATIENCE_S) as reply:
        return reply.read().decode()
