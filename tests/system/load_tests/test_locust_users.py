"""Locust against real nodes: watches, tokens and TLS, tags, a ramp, a worker of its own, faults in the report."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dkv.client import Client
from tests.free_ports import free_pair
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, Start
from tests.system.testbed import Testbed

pytestmark = pytest.mark.slow

UNTIL = """
import os
import gevent
from locust import events

@events.test_start.add_listener
def begin(environment, **_):
    def wait():
        seen = lambda: {name for name, _ in environment.stats.entries}
        while not (seen() >= set(os.environ["AWAITED"].split()) and environment.dkv.timeline.spans):
            gevent.sleep(0.1)
        environment.runner.quit()

    gevent.spawn(wait)
"""
"""A second locustfile, which ends the run when it has had the AWAITED requests and a look at the cluster.

The names are not in the file: Python would use the old bytecode of one that is rewritten within a second at one size.
"""


@contextmanager
def locust(*arguments: str, **environ: Path | str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "locust", *arguments]
    env = {**os.environ, **{name: str(path) for name, path in environ.items()}}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def run_until(names: str, folder: Path, flags: str, **environ: Path) -> tuple[str, str]:
    """dkv's table and the HTML report."""
    (folder / "until.py").write_text(UNTIL)
    usual = ["-f", f"loadtests/,{folder}/until.py", "--headless", "--only-summary", "--dkv-timeout", str(PATIENCE_S)]
    with locust(*usual, "--html", str(folder / "report.html"), *flags.split(), AWAITED=names, **environ) as run:
        out, _ = run.communicate(timeout=2 * PATIENCE_S)
    assert "Traceback" not in out, out
    assert "closed loop" in out, out
    return out.partition("closed loop")[2], (folder / "report.html").read_text()


def test_a_worker_watches_with_a_restricted_token_over_tls(start: Start, tmp_path: Path) -> None:
    pki, root = Pki(tmp_path / "pki"), tmp_path / "root"
    root.write_text("r" * 32)
    address = start("n1", "--token-file", str(root), "--plain-http", "refuse", *pki.flags("n1")).ready["rest"]
    with Client([address], PATIENCE_S, token=root.read_text(), ca=pki.ca) as client:
        (tmp_path / "token").write_text(client.create_token("load", read=["load"], write=["load"]))
    environ = {"DKV_TOKEN_FILE": tmp_path / "token", "DKV_TLS_CA": pki.ca, "DKV_RUN_DIR": tmp_path / "none"}
    port, _ = free_pair()
    flags = f"WatchUser WideUser -u 2 -r 2 -H {address} --master --master-bind-host 127.0.0.1 --master-bind-port {port}"
    with locust("-f", "loadtests/", "--worker", "--master-port", str(port), **environ):
        table, report = run_until("kv:event kv:scan kv:txn", tmp_path, flags, **environ)
    assert "no failures" in table, table
    assert "kv:event" in table
    assert f"{address} leads" in report

    # With two addresses nobody is asked beforehand, so it is the users who must distrust the certificate.
    environ["DKV_TLS_CA"] = Pki(tmp_path / "other").ca
    table, _ = run_until("kv:get", tmp_path, f"-H {address},{address}", **environ)
    assert "kv:" not in table.partition("failed")[0], table


def test_a_load_test_with_a_tag_runs_only_the_tagged_task(testbed: Testbed, tmp_path: Path) -> None:
    testbed.up(3)
    testbed.kill(["n3"])
    flags = "--dkv-ramp 0s:6,1h:6 --tags delete"
    table, report = run_until("kv:delete", tmp_path, flags, DKV_RUN_DIR=testbed.run_dir.path)
    assert set(re.findall(r"kv:\w+", table)) == {"kv:delete"}
    assert "<title>n3 killed: " in report


def test_reads_get_values_of_the_requested_size_or_a_warning_says_keys_were_not_preloaded(
    testbed: Testbed, tmp_path: Path
) -> None:
    testbed.up(1)
    run_dir = testbed.run_dir.path
    table, _ = run_until("kv:set", tmp_path, "--dkv-read-share 0 --dkv-keys 1100", DKV_RUN_DIR=run_dir)
    assert set(re.findall(r"kv:\w+", table)) == {"kv:set"}

    table, _ = run_until("kv:get", tmp_path, "--dkv-read-share 100% --dkv-value-size 20000", DKV_RUN_DIR=run_dir)
    assert re.search(r"WARNING: the store held [\d,]+ keys at the start, as the test's keys were not filled", table)

    flags = "--dkv-read-share 100% --dkv-value-size 10000"
    table, _ = run_until(
        "kv:get", tmp_path, f"{flags} --dkv-keys 1100 --json-file {tmp_path}/large", DKV_RUN_DIR=run_dir
    )
    (gets,) = json.loads((tmp_path / "large.json").read_text())
    assert gets["total_content_length"] / gets["num_requests"] > 10_000
    assert "were not filled" not in table
