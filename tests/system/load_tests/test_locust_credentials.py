"""Locust's ordinary HTTP users on a cluster with TLS and tokens."""

import pytest

from tests.system.locust_command import AFTER, LOCUST, run

pytestmark = pytest.mark.slow

WITH_CREDENTIALS = """
import os
from pathlib import Path

import dkv_harness.load.dkv_users  # noqa: F401 - adds the --dkv-… flags
from locust import HttpUser, task


class Writer(HttpUser):
    def on_start(self):
        token = Path(os.environ["DKV_TOKEN_FILE"]).read_text().strip()
        self.client.headers["Authorization"] = f"Bearer {token}"
        self.client.verify = os.environ["DKV_TLS_CA"]

    @task
    def write(self):
        self.client.post("/?forward=1", json={"cmd": "set", "key": "colour", "val": "green"})
"""
WITHOUT = WITH_CREDENTIALS.replace("on_start", "never_called")


def load(testbed, folder, locustfile, *flags, **environ):
    testbed.verb("up", "1", "-d", "--production")
    (folder / "locustfile.py").write_text(locustfile + AFTER % "env.stats.num_requests > 2")
    return run(folder, *LOCUST, "--headless", "--dkv-run-dir", str(testbed.run_dir.path), *flags, **environ)


@pytest.mark.parametrize(("user", "flags"), [("HttpUser", []), ("FastHttpUser", ["--processes", "1"])])
def test_a_user_without_credentials_causes_one_message_with_the_credential_paths(testbed, tmp_path, user, flags):
    code, out = load(testbed, tmp_path, WITHOUT.replace("HttpUser", user), *flags)
    assert (code, out.count("ca.pem"), out.count("root.token")) == (1, 1, 1), out
    assert "limited by the application" not in out


def test_a_user_with_credentials_passes(testbed, tmp_path):
    files = {"DKV_TLS_CA": str(testbed.run_dir.authority), "DKV_TOKEN_FILE": str(testbed.run_dir.root_token)}
    code, out = load(testbed, tmp_path, WITH_CREDENTIALS, **files)
    assert (code, "lack of credentials" in out) == (0, False), out
