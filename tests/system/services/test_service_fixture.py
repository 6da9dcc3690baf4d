"""``dkv_cluster(setup=…)`` starts a user's services, and pytest says if a test's faults met no request."""

import signal
import sys
import time
import urllib.error

import pytest
from dkv_harness.cluster.supervision.supervisor import SURVIVED_S

from dkv.client import Client
from tests.system.locust_command import run
from tests.system.services.setups import SHOP, fetch, processes_of, write_setup
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_blocks_break_a_service_and_a_recorded_client_reads_the_imported_keys(dkv_cluster, tmp_path):
    setup = write_setup(tmp_path, "nodes = 3\ntokens = true")
    with dkv_cluster(n=1, setup=setup) as cluster:
        shop = cluster.service("shop")
        assert (cluster.members, fetch(f"{shop.url}/work")) == (("n1",), "tea")
        with cluster.kill("shop") as names, pytest.raises(urllib.error.URLError):
            fetch(shop.url)
        assert names == ("shop",)
        with cluster.pause("shop"), pytest.raises(TimeoutError):
            fetch(shop.url, timeout_s=0.2)
        cluster.cluster.restart("shop")
        assert fetch(shop.url) == "hello"
        assert shop.log.read_text().count("Starting gunicorn") == 3
        with cluster.client(timeout_s=30) as client:
            assert client.get("seeded") == "tea"
            eventually(lambda: client.get("brief") is None)
            client.set("seeded", "coffee")
        cluster.history.assert_linearizable()
        assert "kill shop" in cluster.describe()
    eventually(lambda: not processes_of(setup))


def test_the_check_still_finds_an_imported_key_that_is_lost(dkv_cluster, tmp_path):
    cluster = dkv_cluster(setup=write_setup(tmp_path, "nodes = 1", ""))
    with Client(cluster.addresses, 30) as unrecorded, cluster.client(timeout_s=30) as client:
        unrecorded.delete("seeded")
        assert client.get("seeded") is None
    with pytest.raises(AssertionError, match="seeded"):
        cluster.history.assert_linearizable()


def test_random_faults_wait_for_a_service_that_starts_slowly(dkv_cluster, tmp_path):
    setup = write_setup(tmp_path, "nodes = 3", SHOP.replace('command = "', 'command = "sleep 4; '))
    with dkv_cluster(setup=setup, faults="pause", seed=6, time_s=4) as cluster:  # A warning would be an error.
        answers = []
        while cluster.tormented:
            answers.append(fetch(f"{cluster.service('shop').url}/work"))
    assert set(answers) == {"tea"}


def test_pytest_warns_if_the_faults_were_over_before_the_first_request(dkv_cluster):
    cluster = dkv_cluster(n=3, faults="pause", seed=6, time_s=4)
    eventually(lambda: not cluster.tormented)
    cluster.heal()
    with Client(cluster.addresses, 30) as late:
        late.incr("visits")
    with pytest.warns(UserWarning, match="no request of the test met its faults"):
        cluster.stop()


def test_a_watch_that_stays_open_meets_the_faults(dkv_cluster):
    cluster = dkv_cluster(n=1, faults="pause", seed=6, time_s=4)
    with Client(cluster.addresses, 30) as client, client.watch("k"):
        eventually(lambda: not cluster.tormented)
        cluster.stop()  # A warning would be an error.


def test_a_service_that_crashes_after_it_has_survived_a_signal_fails_the_test(dkv_cluster, tmp_path):
    service = """[services.job]\ncommand = "trap '' HUP; until [ -e go ]; do sleep 0.1; done" """
    setup = write_setup(tmp_path, "nodes = 1", service)
    cluster = dkv_cluster(setup=setup)
    cluster.cluster.kill("job", signal.SIGHUP)
    time.sleep(2 * SURVIVED_S)
    setup.with_name("go").touch()
    eventually(lambda: not cluster.cluster.survey().services[0].pid)
    with pytest.raises(AssertionError, match="the service job crashed"):
        cluster.check_services()


def test_a_service_that_crashes_fails_a_test_that_asks_for_no_verdict(tmp_path):
    write_setup(tmp_path, "nodes = 1", '[services.job]\ncommand = "until [ -e go ]; do sleep 0.1; done; echo all done"')
    (tmp_path / "test_job.py").write_text(
        "import pathlib, time\n"
        "def test_job(dkv_cluster):\n"
        "    cluster = dkv_cluster(setup='my app/testbed.toml')\n"
        "    pathlib.Path('my app/go').touch()\n"
        "    while cluster.cluster.survey().services[0].pid:\n"
        "        time.sleep(0.05)\n"
    )
    code, told = run(tmp_path, sys.executable, "-m", "pytest", "-q", "-p", "no:asyncio", "--basetemp", "runs")
    assert (code, "1 failed" in told) == (1, True), told
    assert "the service job crashed: it ended with exit code 0 by itself" in told
    assert "all done" in told
