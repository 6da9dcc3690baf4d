"""Who is in the cluster, by which name, and that its file says so."""

import json

import pytest
from dkv_harness.cluster.configuration import roster
from dkv_harness.errors import Refused, UsageError

THREE = roster.new_roster(3, 0, ("dkv", "serve"))


def test_a_removed_nodes_name_is_never_reused() -> None:
    smaller = roster.without_node(THREE, "n3")
    grown, node = roster.with_new_node(smaller, 100)
    assert node == roster.Node("n4", "127.0.0.1:30104", "127.0.0.1:17104", "127.0.0.1:11104", "127.0.0.1:14104")
    assert grown.names == ("n1", "n2", "n4")


@pytest.mark.parametrize(
    "of",
    [
        THREE,
        roster.new_roster(
            2, 0, ("etcd",), system="etcd", fault_ports=True, places=lambda _: roster.Place("10.0.0.1", ("enter",))
        ),
    ],
)
def test_a_roster_survives_encoding_and_decoding(of: roster.Roster) -> None:
    assert roster.decode(roster.encode(of)) == of


def test_a_cluster_file_from_a_version_without_gossip_is_refused_with_advice_to_run_clean() -> None:
    node = {"name": "n1", "rest": "127.0.0.1:30001", "raft": "127.0.0.1:50001"}
    old = {"format": 1, "command": ["dkv"], "nodes": [node], "next_number": 2, "offset": 0, "founded": True}
    with pytest.raises(Refused, match=r"started by an older version.* `dkv-harness clean` deletes it"):
        roster.decode(json.dumps(old))


def test_an_etcd_node_gets_no_gossip_addresses() -> None:
    (node,) = roster.new_roster(1, 0, ("etcd",), system="etcd").nodes
    assert node.addresses == ("127.0.0.1:30001", "127.0.0.1:17001")


OWN = ("/new/python", "-m", "dkv", "serve")


@pytest.mark.parametrize(
    ("made", "given", "expected"),
    [
        ((), (), OWN),
        (("/old/python", "-P", "-m", "dkv", "serve"), (), OWN),
        (("/old/python", "-m", "dkv", "serve", "--config", "a.toml"), (), (*OWN, "--config", "a.toml")),
        (("/old/python", "-m", "dkv", "serve"), ("mine", "serve"), ("mine", "serve")),
        (("mine", "serve"), (), ("mine", "serve")),
        (("/old/python", "serve.py", "serve"), (), ("/old/python", "serve.py", "serve")),
        (("etcd",), (), ("etcd",)),
    ],
)
def test_the_default_node_command_uses_the_current_python(
    made: tuple[str, ...], given: tuple[str, ...], expected: tuple[str, ...]
) -> None:
    known = roster.new_roster(1, 0, made or OWN)
    assert roster.with_command(known, given, OWN).command == expected


def test_a_python_chosen_by_the_user_is_kept_in_the_node_command() -> None:
    chosen = ("/old/python", "-m", "dkv", "serve")
    known = roster.decode(roster.encode(roster.with_command(THREE, chosen, OWN)))
    assert roster.with_command(known, (), OWN).command == chosen
    ours = roster.with_command(known, (*OWN, "--config", "a.toml"), OWN)
    assert roster.with_command(ours, (), ("/newest/python", *OWN[1:])).command[0] == "/newest/python"


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", '{"format": 2, "nodes": 3}', '{"format": "1"}', b"\xff{}", b"\0" * 400, "nan", "1e999"]
)
def test_a_damaged_roster_file_is_refused(text: bytes | str) -> None:
    with pytest.raises(Refused, match=r"cluster\.json is damaged .* data is still in the folder `nodes` beside it"):
        roster.decode(text)


@pytest.mark.parametrize(
    "change",
    [
        {"nodes": []},
        {"nodes": [{"name": "n1", "rest": "nowhere", "raft": "127.0.0.1:1"}]},
        {"nodes": [{"name": "n1", "rest": 30001, "raft": 17001}]},
        {"offset": "0"},
        {"next_number": None},
        {"command": []},
        {"command": [1]},
    ],
    ids=str,
)
def test_a_roster_file_with_an_invalid_field_is_reported_as_damaged(change: dict[str, object]) -> None:
    with pytest.raises(Refused, match="damaged"):
        roster.decode(json.dumps({**json.loads(roster.encode(THREE)), **change}))


@pytest.mark.parametrize("change", [{"format": 99}, {"shards": 7}], ids=str)
def test_a_roster_file_of_a_newer_version_is_reported_as_newer_not_damaged(change: dict[str, int]) -> None:
    with pytest.raises(Refused, match="written by a newer version"):
        roster.decode(json.dumps({**json.loads(roster.encode(THREE)), **change}))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_roster_file_with_crlf_or_another_encoding_is_read(encoding: str) -> None:
    assert roster.decode(roster.encode(THREE).replace("\n", "\r\n").encode(encoding)) == THREE


@pytest.mark.parametrize("count", [0, 100])
def test_the_number_of_nodes_is_bounded(count: int) -> None:
    with pytest.raises(UsageError, match="1 to 99"):
        roster.new_roster(count, 0, ("dkv",))
