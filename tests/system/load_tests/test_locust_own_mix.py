"""A ``KvUser`` of one's own sends what a service sends, through each client."""

import json
import sys

import pytest

from dkv.client import Client
from tests.system.locust_command import run
from tests.system.processes import PATIENCE_S, Start

pytestmark = pytest.mark.slow

SERVICE = """
import gevent, json, pathlib
from locust import task
from locust.exception import StopUser
from dkv_harness.load.dkv_users import KvUser

class Service(KvUser):
    @task
    def once(self):
        revision = self.set("a b/1", "x", ttl=600, cas=0, name="log in")
        seen = [self.set("a b/1", "y", cas=0), self.set("a b/1", "z", cas=revision, ttl=600) > revision]
        self.delete("a b/1", cas=revision)
        seen += [self.get("a b/1", name="session"), self.get("missing"), self.incr("n", 2), self.incr("n", ttl=9)]
        seen += [self.incr("a b/1"), self.incr("a b/1")]
        self.scan("a b/")
        pathlib.Path(__file__).with_name("seen.json").write_text(json.dumps(seen))
        gevent.spawn(self.environment.runner.quit)
        raise StopUser
"""


@pytest.mark.parametrize("client", ["raw", "Client", "AsyncClient"])
def test_a_user_sends_ttls_conditions_counters_and_names_and_gets_their_results(start: Start, tmp_path, client):
    address = start("n1").ready["rest"]
    (tmp_path / "service.py").write_text(SERVICE)
    flags = ["--headless", "-u", "1", "--dkv-client", client, "--dkv-timeout", str(PATIENCE_S), "--host", address]
    _, out = run(tmp_path, sys.executable, "-m", "locust", "-f", "service.py", *flags, "--dkv-out", "kept")
    assert json.loads((tmp_path / "seen.json").read_text()) == [None, True, "z", None, 2, 3, None, None], out
    with Client([address], PATIENCE_S) as reader:
        assert reader.get_row("a b/1", meta=True).ttl > 0
    result = json.loads((tmp_path / "kept/result.json").read_text())
    assert {"log in", "session", "kv:incr", "kv:scan"} <= set(result["names"])
    assert (result["reads"]["succeeded"], result["all"]["failed"]) == (3, 2)
    assert "scans" not in out, "the scan has found its key"
    (message,) = result["failure_messages"]
    assert out.count(message["text"]) == 1
