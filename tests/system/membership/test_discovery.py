"""Real nodes that find each other by gossip alone: as they start, after restarts, wiped, added, gone, and by a key."""

import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from dkv_harness.cluster.verbs import membership
from dkv_harness.survey.gossip import described
from dkv_harness.survey.survey import Survey

from tests.system.testbed import PATIENCE_S, Testbed

pytestmark = pytest.mark.slow


def until(testbed: Testbed, condition: Callable[[Survey], bool], what: str) -> Survey:
    """The first look in detail that shows it."""
    return testbed.cluster.wait(lambda _: condition(testbed.cluster.survey(detailed=True)), PATIENCE_S, what)


def seen(survey: Survey) -> dict[str, str]:
    return {member.name: described(member.gossip) for member in survey.members}


def all_alive(testbed: Testbed, *names: str) -> None:
    testbed.healthy()
    until(testbed, lambda survey: seen(survey) == dict.fromkeys(names, "alive"), "everybody to see everybody alive")


def is_told_to_join(testbed: Testbed, name: str) -> bool:
    pid = testbed.survey().member(name).pid
    assert pid is not None, f"{name} does not run"
    return "--join" in psutil.Process(pid).cmdline()


WITHOUT_JOIN = """
import os, sys
flag_file, *words = sys.argv[1:]
if os.path.exists(flag_file):
    del words[words.index("--join") : words.index("--join") + 2]
os.execv(sys.executable, [sys.executable, "-m", "dkv", "serve", *words])
"""
"""Starts a node, but without the testbed's ``--join`` once the file exists."""


def test_nodes_rediscover_each_other_by_gossip_after_restarts_without_the_join_flag(
    testbed: Testbed, tmp_path: Path
) -> None:
    names = ("n1", "n2", "n3", "n4", "n5")
    script, flag_file = tmp_path / "node.py", tmp_path / "without-join"
    script.write_text(WITHOUT_JOIN)
    testbed.verb("up", "5", "-d", "--node-command", shlex.join([sys.executable, str(script), str(flag_file)]))
    all_alive(testbed, *names)
    flag_file.touch()
    testbed.kill(["n2"])
    until(testbed, lambda survey: seen(survey)["n2"] == "failed", "n2 to be seen as failed")
    testbed.cluster.start_named(["n2"])
    all_alive(testbed, *names)
    testbed.kill(names)
    testbed.cluster.start_named(names)
    all_alive(testbed, *names)
    assert not any(is_told_to_join(testbed, name) for name in names)


def test_the_gossip_member_list_is_updated_when_nodes_are_wiped_added_or_leave(testbed: Testbed) -> None:
    testbed.up(3)
    testbed.kill(["n1"])
    shutil.rmtree(testbed.run_dir.data("n1"))
    testbed.cluster.start_named(["n1"])
    all_alive(testbed, "n1", "n2", "n3")
    assert is_told_to_join(testbed, "n1")
    testbed.verb("add")
    all_alive(testbed, "n1", "n2", "n3", "n4")
    (told,) = membership.leave(testbed.cluster, "n2")
    assert "gossip state: left)" in told
    all_alive(testbed, "n1", "n3", "n4")
    assert not testbed.cluster.survey(detailed=True).strangers


def test_gossip_marks_an_isolated_node_as_failed_and_as_alive_again_after_it_reconnects(testbed: Testbed) -> None:
    testbed.up(3)
    all_alive(testbed, "n1", "n2", "n3")
    testbed.verb("isolate", "n3")
    until(
        testbed,
        lambda survey: seen(survey) == {"n1": "alive 1, failed 1", "n2": "alive 1, failed 1", "n3": "failed"},
        "both sides to see each other as failed",
    )
    testbed.verb("heal")
    all_alive(testbed, "n1", "n2", "n3")


def test_nodes_with_a_gossip_key_find_each_other_also_after_restarts(testbed: Testbed) -> None:
    testbed.verb("up", "3", "-d", "--gossip-key")
    all_alive(testbed, "n1", "n2", "n3")
    testbed.cluster.kill("follower", signal.SIGKILL)
    testbed.cluster.restart("all")
    all_alive(testbed, "n1", "n2", "n3")


@pytest.mark.skipif(shutil.which("serf") is None, reason="no program serf (Debian: serf)")
def test_the_serf_command_lists_the_members_and_makes_a_node_leave(testbed: Testbed) -> None:
    testbed.up(3)
    all_alive(testbed, "n1", "n2", "n3")
    for member in testbed.survey().members:
        command = ["serf", "members", f"-rpc-addr={member.gossip_rpc}"]
        told = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
        assert [line.split()[0] for line in sorted(told)] == ["n1", "n2", "n3"]
        assert all(" alive " in line and "role=dkv" in line for line in told)
    address = testbed.survey().member("n3").gossip_rpc
    subprocess.run(["serf", "leave", f"-rpc-addr={address}"], capture_output=True, check=True)
    until(testbed, lambda survey: survey.voters == ("n1", "n2") and survey.member("n3").pid is None, "n3 to be gone")
    (done, *_) = membership.remove(testbed.cluster, "n3")
    assert done == "n3 had already been removed"
    all_alive(testbed, "n1", "n2")
