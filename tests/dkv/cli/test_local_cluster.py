"""``dkv`` finds the testbed's cluster in the run directory. The testbed's own code writes that directory here."""

import os
from contextlib import closing
from dataclasses import replace

import pytest
from click.testing import CliRunner
from dkv_harness.cluster.configuration import ports, roster
from dkv_harness.cluster.configuration.rundir import RunDir

from dkv.cli import backup, cluster, commands, local_cluster
from dkv.errors import Unreachable

OWN = ["127.0.0.1:30001", "127.0.0.1:30002", "127.0.0.1:30003"]
DEFAULT = ([commands.DEFAULT_NODES], None, None)


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    """A running cluster of three with TLS and tokens, in ``.dkv``."""
    monkeypatch.chdir(tmp_path)
    for name in ("DKV_NODES", "DKV_RUN_DIR", "DKV_TOKEN_FILE", "DKV_TLS_CA"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(commands, "tls_for", lambda addresses, ca: ca)
    monkeypatch.setattr(local_cluster, "DEFAULT_NODES", "127.0.0.1:1")  # A real testbed may have the real address.
    made = RunDir(tmp_path / ".dkv")
    made.save(replace(roster.new_roster(3, 0, ("dkv",)), tls=True, tokens=True))
    made.secrets.mkdir()
    made.root_token.write_text("the-root-token-of-the-testbed-0123456789\n")
    lock = made.take_lock()
    yield made
    os.close(lock)


@pytest.fixture(params=["abstract socket", "locked file"])
def other_testbed(request, run_dir, tmp_path, monkeypatch):
    """Another testbed cluster has the address that ``local_cluster`` takes for the default."""

    def unsupported(name):
        raise OSError("This system has no abstract sockets.")

    if request.param == "locked file":
        monkeypatch.setattr(ports.linux, "bind_abstract", unsupported)
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with closing(ports.take([1], 4000)) as held:
        monkeypatch.setattr(local_cluster, "DEFAULT_NODES", f"127.0.0.1:{ports.ports_of(1, held.offset).rest}")
        yield


def stop(run_dir):
    (run_dir.path / "lock").unlink()
    (run_dir.path / "lock").touch()


def reached(*words: str, **env: str):
    """The addresses, token and authority that a command gets."""
    seen = []
    command = commands.client_command("probe")(lambda options: seen.append(options))
    CliRunner().invoke(command, words, env=env, catch_exceptions=False)
    return seen[0].nodes, seen[0].token, seen[0].tls


def test_the_cli_uses_the_addresses_and_credentials_in_the_local_run_directory(run_dir, tmp_path, monkeypatch):
    assert ports.DEFAULT_ADDRESS == commands.DEFAULT_NODES
    found = (OWN, run_dir.root_token.read_text().strip(), str(run_dir.authority))
    assert reached() == found
    monkeypatch.chdir(run_dir.secrets)
    assert (reached(), reached(DKV_RUN_DIR=str(run_dir.path))) == (DEFAULT, found)


def test_the_cli_finds_the_local_cluster_after_the_first_node_has_left(run_dir):
    run_dir.save(roster.without_node(run_dir.load(), "n1"))
    assert reached() == (OWN[1:], run_dir.root_token.read_text().strip(), str(run_dir.authority))


def test_the_local_clusters_credentials_are_not_used_if_nodes_or_credentials_are_specified(run_dir, tmp_path):
    assert reached("-n", commands.DEFAULT_NODES) == DEFAULT
    assert reached(DKV_NODES="127.0.0.1:1") == (["127.0.0.1:1"], None, None)
    (tmp_path / "mine").write_text("my-own-token-0123456789-0123456789-01234")
    assert reached("--token-file", "mine", DKV_TLS_CA="my.pem") == (OWN, (tmp_path / "mine").read_text(), "my.pem")


@pytest.mark.parametrize(
    "spoil",
    [
        lambda run_dir, patch: stop(run_dir),
        lambda run_dir, patch: run_dir.path.chmod(0o777),
        lambda run_dir, patch: (run_dir.path / "cluster.json").chmod(0o666),
        lambda run_dir, patch: patch.setattr(os, "geteuid", lambda: os.getuid() + 1),
        lambda run_dir, patch: (run_dir.path / "cluster.json").write_text('{"nodes": [7]}'),
        lambda run_dir, patch: run_dir.save(replace(run_dir.load(), system="etcd")),
    ],
    ids=["stopped", "open folder", "open file", "another user's", "damaged", "etcd"],
)
def test_an_unsuitable_run_directory_is_ignored_in_favour_of_the_defaults(run_dir, monkeypatch, spoil):
    spoil(run_dir, monkeypatch)
    assert reached() == DEFAULT


def test_the_cli_uses_a_local_cluster_that_has_a_port_offset(run_dir, other_testbed):
    run_dir.save(replace(roster.new_roster(2, 100, ("dkv",)), tls=True, tokens=True))
    token = run_dir.root_token.read_text().strip()
    assert reached() == (["127.0.0.1:30101", "127.0.0.1:30102"], token, str(run_dir.authority))


@pytest.mark.parametrize(
    ("offset", "spoil"), [(0, stop), (100, stop), (100, lambda run_dir: run_dir.path.chmod(0o777))]
)
def test_the_cli_does_not_turn_from_the_folders_cluster_to_another_testbed(run_dir, other_testbed, offset, spoil):
    run_dir.save(roster.new_roster(1, offset, ("dkv",)))
    spoil(run_dir)
    seen = []
    refused = CliRunner().invoke(commands.client_command("probe")(lambda options: seen.append(options)))
    assert (refused.exit_code, seen) == (4, [])
    assert "belongs to another testbed cluster" in refused.stderr
    assert reached("-n", commands.DEFAULT_NODES) == DEFAULT
    assert reached(DKV_NODES=commands.DEFAULT_NODES) == DEFAULT


def test_a_backup_is_checked_beside_a_stopped_cluster_and_another_testbed(run_dir, other_testbed, tmp_path):
    stop(run_dir)
    (tmp_path / "file").write_bytes(b"no backup")
    assert "cannot be restored" in CliRunner().invoke(backup._backup, ["--check", "file"]).stderr
    assert "belongs to another testbed cluster" in CliRunner().invoke(backup._backup, ["file"]).stderr


def test_a_testbed_at_the_default_address_is_used_if_it_is_the_folders_or_the_folder_has_none(run_dir, other_testbed):
    run_dir.path.chmod(0o777)
    assert reached() == DEFAULT
    assert reached(DKV_RUN_DIR="elsewhere") == DEFAULT


def test_status_points_to_the_testbed_if_no_node_of_the_local_cluster_answers(run_dir, monkeypatch):
    def fail(*_):
        raise Unreachable("No node answered.")

    monkeypatch.setattr("dkv.client.Client.status", fail)
    run_dir.save(roster.new_roster(1, 100, ("dkv",)))
    result = CliRunner().invoke(cluster._status)
    assert (result.exit_code, result.stderr) == (4, "`dkv-harness status` tells why.\n")
