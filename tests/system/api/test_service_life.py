"""After each event of a service's life, every feature of both clients either works, or tells the program."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv.client import Client
from tests.system.commands import dkv
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
ROOT_TOKEN = "a-root-token-of-sufficient-length"

WORKS = "works"
GONE, REPLACED, REFUSED, LOST = "Unreachable", "ClusterReplaced", "Unauthorized", "LockLost"
# fmt: off
TABLE = {
    #                 call            watch     mirror    cached    lock     ephemeral key
    "fork, parent":  (WORKS,          WORKS,    WORKS,    WORKS,    WORKS,   WORKS),
    "fork, child":   (WORKS,          WORKS,    WORKS,    WORKS,    LOST,    "ClientClosed"),
    "no cluster":    (WORKS,          GONE,     GONE,     WORKS,    GONE,    GONE),
    "outage":        (WORKS,          GONE,     WORKS,    WORKS,    LOST,    WORKS),
    "outage, empty": (WORKS,          GONE,     REPLACED, REPLACED, LOST,    WORKS),
    "empty":         (WORKS,          REPLACED, REPLACED, REPLACED, LOST,    WORKS),
    "restore":       ("WrongCluster", REPLACED, REPLACED, REPLACED, LOST,    REPLACED),
    "revoked":       (REFUSED,        REFUSED,  REFUSED,  REFUSED,  LOST,    REFUSED),
}
"""What each feature shows once the cluster serves again. An election is as a lock, and a fallback as a cache."""
# fmt: on


class Life:
    """One node with tokens, and a service of each kind."""

    def __init__(self, start, folder, stack):
        self._start = start
        self.folder = folder
        self._stack = stack
        (folder / "root.token").write_text(ROOT_TOKEN)
        self.address = "127.0.0.1:0"
        self.kinds = ["threads", "asyncio"]
        self.flags = []
        self.start_node()
        with self.admin() as admin:
            self.token = admin.create_token("service", read=["flags/"], write=["own/"])
        self.add_flag()

    def start_node(self):
        self.node = self._start("n1", "--token-file", str(self.folder / "root.token"), rest=self.address)
        self.address = self.node.ready["rest"]

    def stop_node(self, *, loses_data=False):
        self.node.end(signal.SIGKILL)
        if loses_data:
            shutil.rmtree(self.folder / "n1")

    def admin(self):
        return Client(self.address, PATIENCE_S, token=ROOT_TOKEN)

    def add_flag(self):
        self.flags.append(f"flags/{len(self.flags)}")
        with self.admin() as admin:
            admin.set(self.flags[-1], "on")

    def start_services(self, lock_ttl_s=3):
        (self.folder / "service.token").write_text(self.token)
        environment = {**os.environ, "DKV_TOKEN_FILE": str(self.folder / "service.token")}
        for kind in self.kinds:
            command = [sys.executable, "-m", "tests.system.service", kind, self.address, self.folder, str(lock_ttl_s)]
            errors = self._stack.enter_context((self.folder / f"{kind}.log").open("w"))
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stderr=errors, process_group=0)
            self._stack.callback(process.wait)
            self._stack.callback(os.killpg, process.pid, signal.SIGKILL)

    def shown(self, kind, role="parent"):
        path = self.folder / f"{kind}-{role}.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def wait_for(self, feature, check):
        for kind in self.kinds:
            eventually(lambda kind=kind: check(self.shown(kind).get(feature, "opening")), True)

    def begin(self, lock_ttl_s=3):
        self.start_services(lock_ttl_s)
        for feature in ("watch", "mirror", "cached mirror", "fallback mirror", "lock", "election", "ephemeral key"):
            self.wait_for(feature, lambda shown: shown != "opening")

    def let_ten_minutes_pass(self):
        self.wait_for("mirror", lambda shown: shown[0] == "Unreachable")
        (self.folder / "later").touch()
        self.wait_for("watch", lambda shown: shown == "Unreachable")
        self.wait_for("lock", lambda shown: shown == "LockLost")

    def check(self, row, role="parent", kinds=None, count=None):
        """A mirror that reports an error must still have the first flag, and a key that works must exist."""
        call, watch, mirror, cached, lock, key = row
        wanted = {
            "call": (count or len(self.flags)) if call == WORKS else call,
            "watch": self.flags if watch == WORKS else watch,
            "mirror": [None, *self.flags] if mirror == WORKS else [mirror, "flags/0"],
            "cached mirror": [None, *self.flags] if cached == WORKS else [cached, "flags/0"],
            "lock": "held" if lock == WORKS else lock,
            "election": "held" if lock == WORKS else lock,
            "ephemeral key": [None, False] if key == WORKS else [key, key == "ClusterReplaced"],
        }
        wanted["fallback mirror"] = wanted["cached mirror"]
        if key == "Unreachable":  # Entering has raised.
            wanted |= {"mirror": mirror, "ephemeral key": key}
        for kind in kinds or self.kinds:
            eventually(lambda kind=kind: self.shown(kind, role), wanted)
            if key == WORKS:
                with self.admin() as admin:
                    admin.wait(f"own/{kind}/up", timeout=PATIENCE_S)
            assert "Traceback" not in (self.folder / f"{kind}.log").read_text()


@pytest.fixture
def life(start, tmp_path):
    with ExitStack() as stack:
        yield Life(start, tmp_path, stack)


def test_each_feature_works_or_reports_an_error_after_a_fork(life):
    life.kinds.append("gevent")
    life.begin(lock_ttl_s=60)
    (life.folder / "fork").touch()
    for kind in life.kinds:
        eventually(lambda kind=kind: bool(life.shown(kind, "child")), True)
    for _ in range(9):
        life.add_flag()
    life.check(TABLE["fork, parent"])
    child = TABLE["fork, child"]
    life.check(child, "child", ["threads", "gevent"])
    life.check((*child[:2], "ClientClosed", "ClientClosed", *child[4:]), "child", ["asyncio"])
    assert (life.folder / "asyncio.log").read_text().count("forked child") == 3, "each mirror warns once"


def test_each_feature_works_or_reports_an_error_after_a_start_without_the_cluster(life):
    with life.admin() as admin, admin.mirror("flags/", cache=life.folder / "flags.cache"):
        pass
    life.stop_node()
    life.begin()
    life.wait_for("cached mirror", lambda shown: shown == ["Unreachable", "flags/0"])
    life.wait_for("fallback mirror", lambda shown: shown == ["Unreachable", "flags/fallback"])
    life.start_node()
    life.add_flag()
    life.check(TABLE["no cluster"])


def test_each_feature_works_or_reports_an_error_after_an_outage_of_ten_minutes(life):
    life.begin()
    life.stop_node()
    life.let_ten_minutes_pass()
    for kind in life.kinds:
        eventually(lambda kind=kind: "an outage has lasted" in (life.folder / f"{kind}.log").read_text(), True)
    life.start_node()
    life.add_flag()
    life.check(TABLE["outage"])


@pytest.mark.parametrize("event", ["empty", "outage, empty"])
def test_each_feature_works_or_reports_an_error_after_a_new_cluster_at_the_same_address(life, event):
    life.token = ROOT_TOKEN
    life.begin()
    life.stop_node(loses_data=True)
    if event == "outage, empty":
        life.let_ten_minutes_pass()
    life.start_node()
    life.add_flag()
    life.check(TABLE[event], count=1)


def test_each_feature_works_or_reports_an_error_after_a_restore(life):
    life.begin()
    dkv("backup", life.folder / "backup", "-n", life.address, "--token-file", life.folder / "root.token")
    life.stop_node(loses_data=True)
    dkv("restore", life.folder / "backup", "--data-dir", life.folder / "n1", "--id", "n1")
    life.start_node()
    life.add_flag()
    life.check(TABLE["restore"])


def test_each_feature_works_or_reports_an_error_after_a_revoked_token(life):
    life.begin()
    with life.admin() as admin:
        admin.revoke_token("service")
    life.add_flag()
    life.check(TABLE["revoked"])


def test_a_cached_mirror_waits_at_an_empty_cluster_and_follows_the_restored_one_also_in_a_child(life):
    life.token = ROOT_TOKEN
    with life.admin() as admin, admin.mirror("flags/", cache=life.folder / "flags.cache"):
        dkv("backup", life.folder / "backup", "-n", life.address, "--token-file", life.folder / "root.token")
    life.stop_node(loses_data=True)
    life.start_node()
    life.begin()
    life.wait_for("cached mirror", lambda shown: shown == ["ClusterReplaced", "flags/0"])
    life.stop_node(loses_data=True)
    dkv("restore", life.folder / "backup", "--data-dir", life.folder / "n1", "--id", "n1")
    life.start_node()
    life.wait_for("cached mirror", lambda shown: shown == [None, "flags/0"])
    (life.folder / "fork").touch()
    life.add_flag()
    eventually(lambda: life.shown("threads", "child").get("cached mirror"), [None, *life.flags])
