"""``dkv restore`` of copies that ``tar`` made of a node while clients wrote to it."""

import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from click.testing import CliRunner

from dkv.cli.main import program
from dkv.client import Client
from tests.system.commands import answer
from tests.system.kept_data import settle, take
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("tar") is None, reason="needs tar")]

COPIES = 6
WRITES_BETWEEN = 40
WRITES_MAX = 100_000


@pytest.mark.parametrize("groups", [1, 3])
def test_restoring_a_copy_of_a_running_node_keeps_all_earlier_writes_or_warns_of_possible_loss(groups, start, tmp_path):
    (tmp_path / "dkv.toml").write_text("[raft_options]\ncheckpoint_entries = 50\nkeep_entries = 2\n")
    node = start("n1", "--config", str(tmp_path / "dkv.toml"), "--groups", str(groups))
    revisions, earlier, stop = [], [], Event()

    def write():
        with Client(node.ready["rest"], timeout=PATIENCE_S) as writer:
            while not stop.is_set() and len(revisions) < WRITES_MAX:
                revisions.append(writer.set(f"key/{len(revisions):06}", "x" * 2000))

    with Client(node.ready["rest"], timeout=PATIENCE_S) as client, ThreadPoolExecutor(1) as pool:
        if groups > 1:
            settle(client)
        writing = pool.submit(write)
        try:
            for number in range(COPIES):
                eventually(lambda wanted=(number + 1) * WRITES_BETWEEN: len(revisions) >= wanted, True)
                earlier.append(len(revisions))
                if number == COPIES - 1:  # So one copy is surely of one moment, and whole.
                    node.child.send_signal(signal.SIGSTOP)
                    os.waitpid(node.child.pid, os.WUNTRACED)
                # tar fails if a file changes or goes away, and writes the archive all the same.
                subprocess.run(["tar", "cf", f"{number}.tar", "n1"], cwd=tmp_path, capture_output=True, check=False)
        finally:
            node.child.send_signal(signal.SIGCONT)
            stop.set()
        writing.result()
        token = take(client, "after the copies")
    node.end()

    whole = []
    for number, count in enumerate(earlier):
        (copy := tmp_path / f"copy-{number}").mkdir()
        subprocess.run(["tar", "xf", tmp_path / f"{number}.tar"], cwd=copy, check=True)
        tried = CliRunner().invoke(
            program, ["restore", str(copy / "n1"), "--data-dir", str(copy / "tried")], catch_exceptions=False
        )
        if tried.exit_code:
            assert "--partial" in tried.stderr or "no state is left" in tried.stderr
        else:
            told = answer("restore", copy / "n1", "--data-dir", tmp_path / f"r{number}", "--id", f"r{number}")
            assert told["keys"] >= count
            whole.append((f"r{number}", count))
    name, count = whole[-1]
    assert name == f"r{COPIES - 1}"
    with Client(start(name).ready["rest"], timeout=PATIENCE_S) as client:
        assert [item.key for item in client.scan("key/")][:count] == [f"key/{number:06}" for number in range(count)]
        assert take(client, "in the new cluster") > max(token, *revisions)
