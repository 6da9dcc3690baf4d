"""The command line against real processes (fake nodes): every verb, and that nothing is ever left behind."""

import os
import shutil
import signal
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from dkv_harness.cluster.configuration import ports

from dkv.errors import VerbExit
from dkv.protocol.addresses import machine_names
from tests.harness.command import PORT_OFFSET, VERB_S, Harness
from tests.harness.foreground import foreground, until_gone, until_serving

pytestmark = pytest.mark.slow


@pytest.mark.real_starts
def test_the_up_command_resumes_a_stopped_cluster_from_its_data(harness: Harness) -> None:
    begun = harness.up("3").last
    assert (begun["health"], begun["can_lose"], begun["resumed"]) == ("healthy", 1, False)
    assert begun["first_write_s"] > 0
    assert (harness.directory / ".gitignore").read_text().endswith("\n*\n")
    assert harness.up().code == 1  # one cluster a directory
    assert harness.run("down").code == 0
    assert until_gone(harness) == []
    assert harness.run("status").code == 1
    assert harness.up("2").code == 1  # it has three nodes
    again = harness.up().last
    assert again["resumed"] is True
    assert [node["url"] for node in again["nodes"]] == [node["url"] for node in begun["nodes"]]
    assert harness.run("clean").code == 1
    harness.run("down")
    assert harness.run("clean").code == 0
    assert not harness.directory.exists()


def test_kill_start_pause_resume_and_restart_change_the_node_processes(harness: Harness) -> None:
    leader = harness.up("3").last["leader"]
    killed = harness.run("-o", "json", "kill", "leader").last
    assert killed["leader"] != leader
    assert harness.node(leader)["state"] == "killed"
    assert harness.run("kill", leader).code == 1  # it is dead already
    assert harness.run("-o", "json", "start", leader).last["health"] == "healthy"
    follower = harness.run("-o", "json", "pause", "follower").last
    assert sorted(node["state"] for node in follower["nodes"]) == ["paused", "running", "running"]
    assert harness.run("-o", "json", "resume", "all").last["health"] == "healthy"
    before = {node["name"]: node["pid"] for node in harness.status()["nodes"]}
    after = harness.run("-o", "json", "restart", "all").last
    assert all(before[node["name"]] != node["pid"] for node in after["nodes"])
    assert harness.run("kill", "n9").code == VerbExit.USAGE
    assert harness.run("kill", "n1", "--signal", "LOUD").code == VerbExit.USAGE


def test_a_paused_node_can_be_stopped(harness: Harness) -> None:
    harness.up("2")
    harness.run("pause", "n2")
    assert harness.run("-o", "json", "stop", "n2").last["done"][0].startswith("stopped n2")
    assert harness.node("n2")["state"] == "stopped"


def test_add_leave_and_remove_change_the_voters(harness: Harness) -> None:
    harness.up("2")
    assert harness.run("-o", "json", "add").last["voters"] == ["n1", "n2", "n3"]
    assert harness.run("-o", "json", "transfer", "n3").last["leader"] == "n3"
    assert harness.run("-o", "json", "leave", "n2").last["voters"] == ["n1", "n3"]
    assert harness.run("-o", "json", "remove", "n1").last["voters"] == ["n3"]
    assert harness.run("-o", "json", "add").last["voters"] == ["n3", "n4"]
    assert harness.run("remove", "n2").code == 1


def test_leave_fails_with_the_nodes_reason_if_the_node_refuses(harness: Harness) -> None:
    harness.environ["FAKE_REFUSE_LEAVE"] = "1"
    harness.up("1")
    done = harness.run("leave", "n1")
    assert done.code == 1
    assert "the last voter stays (MEMBERSHIP_REFUSED)" in done.err


@pytest.mark.real_starts
def test_up_shows_the_last_output_of_a_node_that_dies_at_start(harness: Harness) -> None:
    harness.environ["FAKE_DIE_AT_START"] = "n2"
    done = harness.up("3")
    assert done.code == 1
    assert "n2 ended with exit code 3" in done.last["error"]
    assert "this disk is on fire" in done.last["error"]
    assert until_gone(harness) == []
    assert "holds a cluster of 3" in harness.up("2").last["error"], "n1 has run, so the options are kept"


@pytest.mark.parametrize("options", [("--tokens",), ("--system", "maelstrom")], ids=" ".join)
def test_up_forgets_the_options_of_a_new_cluster_in_which_no_node_has_run(harness: Harness, options: tuple) -> None:
    failed = harness.up("2", "--node-command", "false", *options)
    assert "n1 ended with exit code 1" in failed.last["error"]
    assert harness.run("logs", "n1").code == 0
    assert harness.run("up", "1", "-d", "--port-offset", PORT_OFFSET).code == 0
    assert not (harness.directory / "cluster.secrets" / "root.token").exists()


def test_up_fails_with_the_nodes_error_when_its_disk_is_full(harness: Harness) -> None:
    harness.environ["FAKE_FULL_DISK"] = "1"
    done = harness.up("2")
    assert done.code == 1
    assert "takes no writes: this disk is full (NO_SPACE)" in done.last["error"]
    assert until_gone(harness) == []


def test_up_names_the_path_if_a_nodes_files_cannot_be_written(harness: Harness) -> None:
    (harness.directory / "nodes").mkdir(parents=True)
    (harness.directory / "nodes" / "n1").touch()
    done = harness.up("1")
    assert done.code == 1
    assert "nodes/n1/stdout.log: a part of its path is a file, not a folder" in done.last["error"]


@pytest.mark.parametrize("given", ["0", "3700"])
def test_up_prints_an_export_line_if_it_had_to_use_other_ports(given: str, harness: Harness) -> None:
    with closing(ports.take([1, 2], int(given))):  # as another cluster would
        done = harness.up("2", "--port-offset", given).last
    addresses = [node["url"].removeprefix("http://") for node in done["nodes"]]
    assert f"export DKV_NODES={','.join(addresses)}" in done["done"]
    assert any("are taken; these nodes' begin at" in sentence for sentence in done["done"])


def test_a_second_cluster_does_not_take_the_ports_of_one_whose_nodes_are_stopped(
    harness: Harness, tmp_path: Path
) -> None:
    first = harness.up("2").last
    harness.run("stop", "all")
    other = Harness(tmp_path / "other")
    try:
        second = other.up("2").last
    finally:
        other.run("down")
    assert not {node["url"] for node in first["nodes"]} & {node["url"] for node in second["nodes"]}


def test_up_fails_if_another_process_listens_on_a_nodes_port(harness: Harness) -> None:
    url: str = harness.up("1").last["nodes"][0]["url"]
    harness.run("down")
    with socket.socket() as stranger:
        stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        stranger.bind(("127.0.0.1", int(url.rpartition(":")[2])))
        stranger.listen()
        done = harness.up()
    assert done.code == 1
    assert "is taken by another process" in done.last["error"]


def test_logs_prints_a_nodes_lines_even_after_the_cluster_is_down(harness: Harness) -> None:
    harness.up("2")
    lines = harness.run("-o", "json", "logs", "n2").lines
    assert [line["node"] for line in lines] == ["n2", "n2"]
    assert "ready" in lines[-1]["line"]
    harness.run("down")
    assert "stopped" in harness.run("logs", "-n", "1", "n1").out
    assert harness.run("logs", "n9").code == VerbExit.USAGE


@pytest.mark.real_starts
def test_logs_follow_prints_new_lines_until_interrupted(harness: Harness) -> None:
    harness.up("2")
    follower = subprocess.Popen(harness.command("logs", "-f", "-n", "1", "n2"), stdout=subprocess.PIPE, text=True)
    assert follower.stdout is not None
    with follower.stdout as out:
        assert "ready" in out.readline()
        harness.run("stop", "n2")
        assert "stopped" in out.readline()
        follower.send_signal(signal.SIGINT)
        assert follower.wait(VERB_S) != 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
@pytest.mark.real_starts
def test_a_signal_to_the_up_command_in_the_foreground_stops_all_processes_cleanly(
    harness: Harness, number: int
) -> None:
    up = foreground(harness)
    until_serving(harness, up)
    up.send_signal(number)
    out, _ = up.communicate(timeout=VERB_S)
    assert up.returncode == 0
    assert "stopped; the data stays" in out
    assert until_gone(harness) == []


@pytest.mark.real_starts
def test_killing_the_up_command_in_the_foreground_leaves_no_orphan_process(harness: Harness) -> None:
    up = foreground(harness)
    until_serving(harness, up)
    harness.run("restart", "n2")  # started by another command: its parent is the supervisor all the same
    assert len(harness.processes()) == 4
    up.kill()
    up.communicate()
    assert until_gone(harness) == []
    assert harness.up().last["resumed"] is True


@pytest.mark.real_starts
def test_killing_the_supervisor_leaves_no_orphan_process(harness: Harness) -> None:
    harness.up("2")
    supervisor = next(
        process for process in harness.processes() if "dkv_harness.cluster.supervision.supervisor" in process.cmdline()
    )
    os.kill(supervisor.pid, signal.SIGKILL)
    assert until_gone(harness) == []
    assert harness.run("status").code == 1


def test_the_up_command_in_the_foreground_prints_the_actions_of_other_commands(harness: Harness) -> None:
    up = foreground(harness)
    until_serving(harness, up)
    harness.run("kill", "n2")
    assert up.stdout is not None
    told = [up.stdout.readline()]
    while "n2 was killed" not in told[-1]:  # a survey may see the node fall silent before the supervisor reaped it
        told.append(up.stdout.readline())
        assert told[-1] != "", told
    harness.run("down")
    out, _ = up.communicate(timeout=VERB_S)
    assert "stopped by another command" in out
    assert up.returncode == 0


@pytest.mark.real_starts
def test_nodes_do_not_inherit_the_users_dkv_environment_variables(harness: Harness) -> None:
    harness.environ = {"DKV_REST": "127.0.0.1:1", "DKV_CONFIG": "theirs.toml", "DKV_ALLOWED_HOSTS": "x", "OURS": "1"}
    harness.up("1")
    harness.run("add")
    for node in harness.status()["nodes"]:
        environ = psutil.Process(node["pid"]).environ()
        assert [name for name in environ if name.startswith("DKV_")] == ["DKV_ALLOWED_HOSTS"]
        assert {"localhost", socket.gethostname().lower()} <= set(environ["DKV_ALLOWED_HOSTS"].split(","))
        assert environ["OURS"] == "1"


@pytest.mark.parametrize(
    ("host_name", "names"),
    [
        ("Ada", "localhost,ada,ada.local"),
        ("ada.example.org.", "localhost,ada.example.org,ada,ada.local"),
        ("Adas-Mac.local", "localhost,adas-mac.local,adas-mac"),
        ("(none)", "localhost"),
        ("", "localhost"),
    ],
)
def test_the_allowed_host_names_are_derived_from_the_machines_host_name(host_name: str, names: str) -> None:
    assert ",".join(machine_names(host_name)) == names


@pytest.mark.parametrize("is_replaced", [False, True], ids=["deleted", "replaced"])
@pytest.mark.real_starts
def test_a_cluster_stops_when_its_run_directory_is_deleted_or_replaced(harness: Harness, is_replaced: bool) -> None:
    url = harness.up("1").last["nodes"][0]["url"]
    (supervisor,) = (
        each for each in harness.processes() if "dkv_harness.cluster.supervision.supervisor" in each.cmdline()
    )
    supervisor.suspend()
    shutil.rmtree(harness.directory)
    if is_replaced:
        harness.directory.mkdir()
        for name in ("lock", "control.sock"):
            (harness.directory / name).touch()
    supervisor.resume()
    assert until_gone(harness) == []
    assert (harness.directory / "control.sock").exists() == is_replaced
    assert harness.up("1").last["nodes"][0]["url"] == url
