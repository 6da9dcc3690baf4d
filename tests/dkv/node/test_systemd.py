"""What a node tells systemd, held against ``sd_notify(3)``, and which variables it warns of."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from contextlib import closing

import pytest

from dkv.node import systemd as protocol
from dkv.node.systemd import ServiceManager, watchdog_timeout_s
from dkv.node.variables import misspelt
from tests.dkv.node.fake_systemd import Systemd
from tests.hosts.examples import DEPLOY


@pytest.mark.parametrize("is_abstract", [False, True][: 1 + (sys.platform == "linux")])
def test_systemd_is_notified_of_each_state_once_and_in_order(is_abstract):
    with closing(Systemd(is_abstract=is_abstract)) as systemd, closing(ServiceManager(systemd.environ)) as manager:
        with manager.reloading():
            pass
        assert systemd.states() == [], "a reload during the start is no readiness"
        for _ in range(2):
            manager.ready()
        with manager.reloading():
            assert re.fullmatch(r"RELOADING=1\nMONOTONIC_USEC=\d+", systemd.hear("RELOADING"))
        with manager.reloading():
            manager.stopping()
        manager.stopping()
        assert systemd.states() == ["READY=1", "RELOADING=1", "READY=1", "RELOADING=1", "STOPPING=1"]


def test_stopping_asks_systemd_to_extend_the_timeout_for_the_shutdown_delay():
    with closing(Systemd()) as systemd, closing(ServiceManager(systemd.environ)) as manager:
        manager.stopping(delay_s=45.5)
        assert systemd.hear("STOPPING=1").endswith("\nEXTEND_TIMEOUT_USEC=75500000")


def test_startup_keeps_extending_the_systemd_timeout_while_the_main_thread_is_busy(monkeypatch):
    monkeypatch.setattr(protocol, "EXTEND_INTERVAL_S", 0.01)
    with closing(Systemd()) as systemd, closing(ServiceManager(systemd.environ)):
        for _ in range(10_000):
            sum(range(100_000))
            if not systemd.states() and len(systemd.heard) >= 3:
                break
        assert systemd.heard[:3] == ["EXTEND_TIMEOUT_USEC=60000000"] * 3


@pytest.mark.asyncio
async def test_systemd_gets_watchdog_pings_and_all_state_changes_despite_a_full_notify_socket():
    with closing(Systemd()) as systemd:
        manager = ServiceManager(systemd.environ | {"WATCHDOG_USEC": "20000"})
        while manager._send("X_FILLER=1"):
            pass
        manager.ready()
        following = asyncio.create_task(manager.follow(lambda: "damaged:\ntwo lines"))
        for expected in ("READY=1", "STATUS=damaged: two lines", "WATCHDOG=1", "WATCHDOG=1"):
            await asyncio.to_thread(systemd.hear, expected)
        following.cancel()
        manager.close()
        assert sum(each.startswith("STATUS") for each in systemd.heard) == 1


@pytest.mark.parametrize("name", ["/nowhere/notify", "/" + "x" * 200, ""])
def test_a_missing_or_unreachable_notify_socket_raises_no_error(name, caplog):
    with closing(ServiceManager({"NOTIFY_SOCKET": name})) as manager:
        manager.ready()
        manager.stopping()
    assert ("cannot be reached" in caplog.text) == bool(name)


@pytest.mark.parametrize("end", ["ready", "stopping", "close"])
def test_no_timeout_extension_is_sent_to_systemd_after_startup_has_ended(end, monkeypatch):
    """A late request would prolong the watchdog's timeout, or meet a closed socket and cause a false warning."""
    monkeypatch.setattr(time, "thread_time", lambda: time.sleep(0.05) or 0.0)
    before = set(threading.enumerate())
    with closing(Systemd()) as systemd, closing(ServiceManager(systemd.environ)) as manager:
        (extender,) = (each for each in set(threading.enumerate()) - before if each.name == "start")
        getattr(manager, end)()
        assert not extender.is_alive()
        assert systemd.hear("").startswith("EXTEND_TIMEOUT_USEC")


@pytest.mark.parametrize(
    ("environ", "timeout_s"),
    [
        ({}, None),
        ({"WATCHDOG_USEC": "3000000"}, 3.0),
        ({"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "7"}, 3.0),
        ({"WATCHDOG_USEC": "3000000", "WATCHDOG_PID": "8"}, None),
        *(({"WATCHDOG_USEC": text}, None) for text in ("0", "-1", "3s", "²", "9" * 400)),
    ],
)
def test_the_watchdog_timeout_applies_only_if_it_is_meant_for_this_process(environ, timeout_s):
    assert watchdog_timeout_s(environ, 7) == timeout_s


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_analyze_finds_no_problem_in_the_example_unit_file(tmp_path):
    unit = (DEPLOY / "dkv.service").read_text()
    assert {"Type", "ExecReload", "WatchdogSec"} <= set(re.findall(r"(?m)^(\w+)=", unit))
    programs = r"(?m)^(Exec\w+)=\S+"  # They need not be installed here.
    (tmp_path / "dkv.service").write_text(re.sub(programs, rf"\1={shutil.which('true')}", unit))
    done = subprocess.run(["systemd-analyze", "verify", tmp_path / "dkv.service"], capture_output=True, text=True)
    assert [line for line in done.stderr.splitlines() if "dkv.service" in line] == []


@pytest.mark.parametrize(
    ("name", "nearest"),
    [
        ("DKV_DATADIR", "DKV_DATA_DIR"),
        ("DKV_TOKEN", "DKV_TOKEN_FILE"),
        ("dkv_log_level", "DKV_LOG_LEVEL"),
        ("DKV_CONFG", "DKV_CONFIG"),
        ("DKV_MAX_CONNECTIONS", "DKV_CONNECTIONS_MAX"),
        ("DKV_REST_PORT", "DKV_"),
        (os.fsdecode(b"DKV_\xff"), "DKV_"),
    ],
)
def test_the_warning_about_a_misspelt_environment_variable_suggests_the_nearest_valid_name(name, nearest):
    (warning,) = misspelt({name: "secret", "PATH": "/bin", "DKV_ID": "n1"})
    assert (ascii(name) in warning, f"nearest is {nearest}" in warning, "secret" in warning) == (True, True, False)


def test_variables_of_other_commands_and_of_kubernetes_are_not_reported_as_misspelt():
    others = ["DKV_NODES", "DKV_LOCK_NAME", "DKV_LOCK_TOKEN", "DKV_RUN_DIR", "DKV_HARNESS_PRELOAD", "DKV_COMPILE"]
    environ = dict.fromkeys(others, "1")
    for service in ("DKV", "DKV_CLIENT"):
        environ[f"{service}_PORT"] = environ[f"{service}_PORT_7401_UDP"] = "udp://10.0.0.1:7401"
        endings = (
            "SERVICE_HOST",
            "SERVICE_PORT",
            "SERVICE_PORT_GOSSIP_UDP",
            "PORT_7400_TCP_ADDR",
            "PORT_7400_TCP_PORT",
        )
        environ |= {f"{service}_{ending}": "7400" for ending in endings}
    assert misspelt(environ) == []
