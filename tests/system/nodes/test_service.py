"""A node as a service: signals, a lost terminal, and what it tells systemd."""

import os
import resource
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from dkv.client import Client
from dkv.runtime.reload_signals import SIGNALS
from tests.dkv.node.fake_systemd import Systemd
from tests.system.processes import PATIENCE_S, Start, cluster
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

SIGNALLED_AT_IMPORT = """
import os, signal, sys
def signal_at_click(event, arguments):
    if event == "import" and arguments[0] == "click":
        for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            os.kill(os.getpid(), number)
sys.addaudithook(signal_at_click)
from dkv.__main__ import main
main()
"""


def test_a_signal_during_imports_does_not_keep_a_node_from_reporting_a_misspelt_variable(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SIGNALLED_AT_IMPORT, "serve", "--id", "n1"]
    environment = {**os.environ, "DKV_DATADIR": str(tmp_path)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.returncode, "the nearest is DKV_DATA_DIR" in done.stderr) == (2, True)


def test_a_node_notifies_systemd_when_it_is_ready_reloading_and_stopping(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (token := tmp_path / "token").write_text("o" * 20)
    flags = ("--token-file", str(token), "--anonymous", "allow")
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    dumps = ""
    for node in cluster(start, 2, *flags):
        assert "convert" not in node.output()
        node.end(signal.SIGABRT)  # As the watchdog does.
        assert "most recent call first" in node.output()
        dumps += node.output()
    assert "in serve_node" in dumps  # Python may break a dump off, if another thread runs meanwhile.
    with closing(Systemd()) as systemd:
        with monkeypatch.context() as patch:
            for name, value in {**systemd.environ, "WATCHDOG_USEC": "2000000", "DKV_LOGLEVEL": "info"}.items():
                patch.setenv(name, value)
            node = start("n1", *flags, wait=False)
        systemd.hear("READY=1")
        assert systemd.heard[0].startswith("EXTEND_TIMEOUT_USEC=")
        if "STATUS=follower, no leader" not in systemd.heard:
            assert systemd.hear("STATUS=follower").endswith("no leader")
        systemd.hear("WATCHDOG=1")
        node.wait_ready()
        assert "the nearest is DKV_LOG_LEVEL" in node.output()

        token.write_text("")
        node.child.send_signal(signal.SIGHUP)
        systemd.hear("READY=1")
        eventually(lambda: "SIGHUP: the reload failed" in node.output(), True)
        token.write_text("n" * 20)
        for number in SIGNALS:
            node.child.send_signal(number)
            systemd.hear("READY=1")
            eventually(lambda number=number: f"{number.name}: reloaded" in node.output(), True)
        with Client(node.ready["rest"], token="n" * 20, timeout=PATIENCE_S) as client:
            assert client.status()["id"] == "n1"

        node.child.send_signal(signal.SIGTERM)
        systemd.hear("STOPPING=1")
        eventually(lambda: node.child.send_signal(signal.SIGHUP) or node.child.poll(), 0)
        assert systemd.states() == ["READY=1", *["RELOADING=1", "READY=1"] * 4, "STOPPING=1"]


ON_A_TERMINAL = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.executable, [sys.executable, "-m", "dkv", "serve", *sys.argv[1:]])
"""


def test_a_node_that_loses_its_terminal_goes_on_serving(tmp_path: Path) -> None:
    ports = [flag for door in ("rest", "raft", "gossip") for flag in (f"--{door}", "127.0.0.1:0")]
    command = [sys.executable, "-c", ON_A_TERMINAL, "--id", "n1", "--data-dir", str(tmp_path), *ports]
    window, terminal = os.openpty()
    node = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True)
    os.close(terminal)
    try:
        with open(window, encoding="utf-8") as lines:
            ready = next(line for line in lines if '"event": "ready"' in line)
        with Client(ready.partition('"rest": "')[2].partition('"')[0], timeout=PATIENCE_S) as client:
            client.set("colour", "green")
            assert client.get("colour") == "green"
        node.terminate()
        assert node.wait(PATIENCE_S) == 0
    finally:
        node.kill()
        node.wait()
