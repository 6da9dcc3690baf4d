"""dkv's own users send their load through an application's links, if ``--host`` names those."""

import json
import re

import pytest

from tests.system.locust_command import LOCUST, run

pytestmark = pytest.mark.slow

USERS = "from dkv_harness.load.dkv_users import MixedUser\n"
DELAY_MS = 100


def test_an_application_delay_event_slows_load_sent_through_the_application_proxy(one_node, tmp_path):
    links = re.search(r"DKV_NODES=(\S+)", one_node.verb("app", "web"))[1]
    (tmp_path / "users.py").write_text(USERS)
    cluster = (f"--host={links}", f"--dkv-run-dir={one_node.run_dir.path}")
    events = (f"--dkv-events=app-slow web {DELAY_MS}ms; heal", "--dkv-event-time=1.5")
    load = ("-f", "users.py", "--headless", "--only-summary", "--dkv-rate=20", "--dkv-keys=10", "--dkv-out=out")
    (own_address,) = one_node.addresses

    _, told = run(tmp_path, *LOCUST, *load, *cluster, *events, DKV_NODES=own_address)

    result = json.loads((tmp_path / "out" / "result.json").read_text())
    assert result["events"][0]["stall_ms"] >= 2 * DELAY_MS, told
    assert [*result["nodes"]] == ["n1"]
    assert "DID NOT FIRE" not in told
    assert "DKV_NODES names" not in told
