"""``bench --tls`` measures with TLS on every port or not at all, and its runs are kept apart from those without."""

import json
import random
import socket
import ssl

import pytest
from click.testing import CliRunner
from dkv_harness.bench import commands, run
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.systems.lineup import Programs
from dkv_harness.bench.systems.tls_etcd import HTTP_PORT_FLAG, SHARED_PORT_COST
from dkv_harness.bench.traffic import Values
from dkv_harness.cli.bench import bench
from dkv_harness.compare import settings
from dkv_harness.errors import Refused
from dkv_harness.results import recording
from dkv_harness.results.measurements import Cell
from dkv_harness.systems.adapter import Node

from tests.harness.command import PORT_OFFSET

# While etcd starts, writes time out in event loops of their own, which end before their TLS connections have closed.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed (transport|<socket):ResourceWarning")

HANDSHAKE_S = 30
OVERVIEW = ("--matrix", "none", "--figures", "overview", "--against", "none")


def invoke(*words):
    return CliRunner().invoke(bench, [str(word) for word in words])


@pytest.fixture
def without_measuring(monkeypatch):
    """``bench`` writes its manifest and its summary, but starts no cluster."""
    monkeypatch.setattr(commands, "_execute", lambda *_: 0)
    monkeypatch.setattr(commands, "compile_bytecode", lambda: "")


def fake_etcd(folder, help_text):
    program = folder / "etcd"
    program.write_text(f"#!/bin/sh\necho '{help_text}'\n")
    program.chmod(0o755)
    return str(program)


@pytest.mark.usefixtures("without_measuring")
@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("--against etcd", "etcd-json cannot be measured with TLS: leave out --tls, or give --against etcd-grpc"),
        ("--against etcd-grpc,nats", "nats cannot be measured with TLS"),
        ("--figures overview,openloop", "--figures openloop cannot use TLS"),
        ("--figures all", "--figures failover cannot use TLS"),
        ("--matrix events", "--matrix events cannot use TLS"),
        ("--matrix shards", "--matrix shards cannot use TLS"),
        ("--tolerance 10% --build .", "--matrix builds cannot use TLS"),
    ],
)
def test_what_cannot_use_tls_is_refused_before_anything_is_written(words, told, tmp_path):
    done = invoke("--tls", *words.split(), "--out", tmp_path / "run")
    assert done.exit_code == 64
    assert told in done.output
    assert not (tmp_path / "run").exists()


@pytest.mark.usefixtures("without_measuring")
@pytest.mark.parametrize(("help_text", "is_split"), [(HTTP_PORT_FLAG, True), ("--listen-client-urls", False)])
def test_the_manifest_and_the_summary_name_tls_and_an_etcd_that_it_handicaps(help_text, is_split, tmp_path):
    done = invoke("--tls", "--etcd", fake_etcd(tmp_path, help_text), "--out", tmp_path / "run")
    assert done.exit_code == 0, done.output
    manifest = json.loads((tmp_path / "run/manifest.json").read_text())
    assert manifest["conditions"] == "TLS"
    assert manifest["systems"] == ["dkv", "etcd-grpc"]
    summary = (tmp_path / "run/summary.md").read_text()
    assert "in turn (TLS)" in summary
    assert (SHARED_PORT_COST not in summary) is is_split


@pytest.mark.usefixtures("without_measuring")
@pytest.mark.parametrize(
    ("first", "later", "told"), [(["--tls"], [], "(TLS; this is none)"), ([], ["--tls"], "(none; this is TLS)")]
)
def test_into_does_not_mix_runs_with_and_without_tls(first, later, told, tmp_path):
    assert invoke(*OVERVIEW, *first, "--out", tmp_path / "run").exit_code == 0
    done = invoke(*OVERVIEW, *later, "--into", tmp_path / "run")
    assert done.exit_code == 3
    assert f"under other conditions {told}" in done.output


@pytest.mark.usefixtures("without_measuring")
def test_compare_does_not_judge_a_run_with_tls_against_one_without(tmp_path):
    invoke(*OVERVIEW, "--out", tmp_path / "a")
    invoke(*OVERVIEW, "--tls", "--out", tmp_path / "b")
    mismatch = settings.mismatch(recording.read(tmp_path / "a"), recording.read(tmp_path / "b"))
    assert "different settings (conditions none → TLS)" in mismatch


@pytest.mark.parametrize(("help_text", "port"), [(HTTP_PORT_FLAG, 3), ("--listen-client-urls", 1)])
def test_etcd_serves_http_on_its_spare_port_if_its_version_can(help_text, port, tmp_path):
    programs = Programs(etcd=fake_etcd(tmp_path, help_text), tls=True)
    adapter = lineup.make("etcd-grpc", tmp_path / "nodes", 1, programs).system.adapter
    node = Node(1, "127.0.0.1", port=1, peer_port=2, spare_port=3)
    command = " ".join(adapter.command(node, [node]))
    assert adapter.http_address(node) == f"127.0.0.1:{port}"
    assert (f"{HTTP_PORT_FLAG} https://127.0.0.1:3" in command) is (port == 3)
    assert "http://" not in command


def certificate_at(address, run_dir):
    """Return the certificate of the server at ``address``, after a handshake with the first node's certificate."""
    context = ssl.create_default_context(cafile=run_dir.authority)
    context.load_cert_chain(run_dir.certificate("n1"), run_dir.key("n1"))
    context.set_alpn_protocols(["h2", "http/1.1"])
    host, _, port = address.rpartition(":")
    with (
        socket.create_connection((host, int(port)), HANDSHAKE_S) as plain,
        context.wrap_socket(plain, server_hostname=host) as secured,
    ):
        return secured.getpeercert(binary_form=True)


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("system", ["dkv", "etcd-grpc"])
async def test_the_load_is_served_and_client_ports_and_peer_ports_speak_tls(system, tmp_path):
    try:
        contender = lineup.make(system, tmp_path / "nodes", 2, Programs(port_offset=int(PORT_OFFSET), tls=True))
    except Refused as refusal:
        pytest.skip(str(refusal))
    cell = Cell(operation="set", target="follower", connections=2, keys=10)
    run_dir = contender.system.run_dir
    await contender.start()
    try:
        await contender.fill(cell.keys, Values(cell.value_bytes, random.Random(1)))
        leader = await contender.wait_settled(at_once=True)
        measured = await run.measure(contender, leader, cell, random.Random(1), 0.2)
        assert measured.counted.completed > 0
        assert await contender.served(contender.targets(cell, leader)) > 0
        first, second = run_dir.load().nodes
        for node in (first, second):
            issued = ssl.PEM_cert_to_DER_cert(run_dir.certificate(node.name).read_text())
            assert certificate_at(node.rest, run_dir) == issued
            assert certificate_at(node.raft, run_dir) == issued
    finally:
        await contender.system.stop()
