"""Where the load goes."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from dkv_harness.cluster.access.exchange import Unanswered
from dkv_harness.cluster.configuration import roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.load.clients.member_addresses import advertised
from dkv_harness.load.clients.targets import (
    Access,
    NoCluster,
    NoneNamed,
    find_access,
    find_target,
    of_master,
)


def test_a_list_of_several_hosts_is_used_as_given() -> None:
    target = find_target("http://127.0.0.1:1, 127.0.0.1:2", None, {})
    assert target.addresses == ("127.0.0.1:1", "127.0.0.1:2")


def test_node_addresses_are_read_from_the_run_directory(tmp_path: Path) -> None:
    run_dir = RunDir(tmp_path)
    run_dir.save(roster.new_roster(2, 0, ("dkv",)))
    lock = run_dir.take_lock()
    assert lock is not None
    try:
        target = find_target(None, str(tmp_path), {})
    finally:
        os.close(lock)
    assert target.addresses == ("127.0.0.1:30001", "127.0.0.1:30002")


def test_the_run_directory_of_a_stopped_cluster_is_refused_as_a_target(tmp_path: Path) -> None:
    RunDir(tmp_path).save(roster.new_roster(2, 0, ("dkv",)))
    with pytest.raises(NoCluster, match="dkv-harness up"):
        find_target(None, str(tmp_path), {})


@pytest.mark.parametrize("host", ["nowhere", "127.0.0.1:9", "ftp://x:1"])
def test_an_invalid_host_is_refused_as_a_target(host: str) -> None:
    with pytest.raises(NoCluster):
        find_target(host, None, {})


@pytest.mark.parametrize("variable", ["DKV_TOKEN_FILE", "DKV_TLS_CA"])
@pytest.mark.parametrize("name", ["empty", "missing"])
def test_the_error_for_an_unusable_credential_file_names_its_environment_variable(
    variable: str, name: str, tmp_path: Path
) -> None:
    (tmp_path / "empty").touch()
    with pytest.raises(NoCluster, match=variable):
        find_access("127.0.0.1:1", None, {variable: str(tmp_path / name)})


def test_the_token_of_the_testbed_goes_to_no_other_host(tmp_path: Path) -> None:
    file = RunDir(tmp_path).root_token
    file.parent.mkdir()
    file.write_text("secret\n")
    assert find_access(None, str(tmp_path), {}).token == "secret"
    assert find_access("127.0.0.1:1", str(tmp_path), {}).token is None


def test_only_the_first_line_of_a_token_file_is_used_as_the_token(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("new\r\nold\r\n", "utf-8-sig")
    assert find_access("127.0.0.1:30001", None, {"DKV_TOKEN_FILE": str(tmp_path / "token")}).token == "new"


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Path]:
    """The run directory of two nodes with a root token, as if its supervisor ran."""
    run_dir = RunDir(tmp_path)
    run_dir.save(roster.new_roster(2, 0, ("dkv",)))
    run_dir.root_token.parent.mkdir()
    run_dir.root_token.write_text("secret\n")
    lock = run_dir.take_lock()
    yield tmp_path
    os.close(lock)


def test_the_host_flag_overrides_the_run_directory_which_overrides_the_dkv_nodes_variable(
    running: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environ = {"DKV_NODES": "127.0.0.1:3 127.0.0.1:4"}
    monkeypatch.setenv("DKV_RUN_DIR", str(running))
    found = [find_target("127.0.0.1:1,127.0.0.1:2", "", environ), find_target(None, "", environ)]
    monkeypatch.setenv("DKV_RUN_DIR", str(running / "none"))
    found.append(find_target(None, "", environ))
    assert [(each.source, each.addresses[0], each.access.token) for each in found] == [
        ("--host", "127.0.0.1:1", None),
        (f"the run directory {running}", "127.0.0.1:30001", "secret"),
        ("DKV_NODES", "127.0.0.1:3", None),
    ]


def test_an_explicit_run_directory_without_a_cluster_does_not_fall_back_to_dkv_nodes(tmp_path: Path) -> None:
    with pytest.raises(NoCluster) as raised:
        find_target(None, str(tmp_path), {"DKV_NODES": "127.0.0.1:3,127.0.0.1:4"})
    assert not isinstance(raised.value, NoneNamed)


@pytest.mark.parametrize(
    ("kind", "port", "token"),
    [("testbed", 30001, "secret"), ("testbed", 1, None), ("named", 30001, None), ("temporary", 30001, None)],
)
def test_a_worker_sends_the_testbeds_token_only_to_the_testbeds_nodes(
    running: Path, kind: str, port: int, token: str | None
) -> None:
    told = {"addresses": [f"127.0.0.1:{port}"], "kind": kind, "scheme": "http", "follows": True}
    assert of_master(told, str(running), {}).access.token == token


@pytest.mark.parametrize(("own", "first"), [("n1", "10.0.0.1:1"), ("another", "localhost:1"), (None, "localhost:1")])
def test_a_node_is_listed_once_under_its_advertised_address_if_that_address_is_reachable(
    own: str | None, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get(_: Access, address: str, *__: object) -> dict[str, object]:
        if (node := "n1" if address == "localhost:1" else own) is None:
            raise Unanswered("refused", sent=False)
        return {"node": node, "members": [{"id": f"n{number}", "rest": f"10.0.0.{number}:1"} for number in (2, 1)]}

    monkeypatch.setattr(Access, "get", get)
    monkeypatch.setattr("dkv_harness.load.clients.member_addresses._own_ips", lambda: {"10.0.0.1"})
    assert find_target("localhost:1", "", {}).addresses == (first, "10.0.0.2:1")


def test_a_joining_node_receives_load_only_once_it_is_a_voter() -> None:
    reply = {"members": [{"id": name, "rest": f"{name}:1", "voter": name == "b"} for name in "abc"]}
    assert list(advertised(reply, ["a:1"])) == ["a", "b"]


@pytest.mark.parametrize(
    ("host", "is_member"),
    [
        ("127.0.0.1:30001", True),
        ("localhost:30001", True),
        ("127.0.0.1:7400", False),
        ("192.0.2.1:30001", False),
        ("127.0.0.1:30001/dkv", False),
    ],
)
def test_a_host_that_is_not_a_cluster_member_is_treated_as_a_load_balancer(
    host: str, is_member: bool, running: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = ("127.0.0.1:30001", "127.0.0.1:30002")
    reply = {"node": members[0], "members": [{"id": each, "rest": each} for each in members]}
    monkeypatch.setattr(Access, "get", lambda *_: reply)
    target = find_target(host, str(running), {})
    assert target.run_dir is not None, "events need the run directory"
    for each in (target, of_master(target.for_workers(is_temporary=False), str(running), {})):
        assert each.addresses == (members if is_member else (host,))
        assert (each.follows_members, each.is_balanced) == (is_member, not is_member)
