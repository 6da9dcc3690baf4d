"""Scans through real nodes: in order, at any of them, and of one state while others write."""

import subprocess
import sys
import threading

import pytest

from dkv.client import Busy, Client, Compacted, Retry, Set
from dkv.store.scans import HOLDS_MAX
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process, Start, cluster

pytestmark = pytest.mark.slow

KEYS = 3000


def address(node: Process) -> str:
    return str(node.ready["rest"])


def fill(client: Client, value: str) -> None:
    for first in range(0, KEYS, 500):
        commands = [{"cmd": "set", "key": f"k/{number:05}", "val": value} for number in range(first, first + 500)]
        client.batch(commands)


def test_a_scan_at_any_node_returns_all_keys_in_order(start: Start) -> None:
    nodes = cluster(start, 3)
    with Client([address(node) for node in nodes], timeout=60) as client:
        fill(client, "1")
        client.set("l", "behind")
    for node in nodes:
        with Client(address(node), timeout=60) as client:
            items = list(client.scan("k/", page_size=700))
            assert [item.key for item in items] == [f"k/{number:05}" for number in range(KEYS)]
            assert list(client.keys(after="k/02998")) == ["k/02999", "l"]


def test_a_snapshot_scan_sees_one_consistent_state_during_concurrent_writes(start: Start) -> None:
    """Whole rounds of writes, each with a number: whoever reads one state sees one number."""
    node = start("n1")
    with Client(address(node), timeout=60) as client:
        client.batch([{"cmd": "set", "key": f"k/{number}", "val": "0"} for number in range(500)])
        ended = threading.Event()

        def write() -> None:
            for round in range(1, 10_000):
                if ended.is_set():
                    return
                client.batch([{"cmd": "set", "key": f"k/{number}", "val": str(round)} for number in range(500)])

        writer = threading.Thread(target=write)
        writer.start()
        try:
            seen = [{item.value for item in client.scan("k/", snapshot=True, page_size=100)} for _ in range(10)]
        finally:
            ended.set()
            writer.join()
    assert {len(values) for values in seen} == {1}
    assert len(set.union(*seen)) > 1, "nobody wrote meanwhile"


def test_a_node_restart_ends_a_snapshot_scan_but_not_a_plain_scan(start: Start) -> None:
    node = start("n1")
    with Client(address(node), timeout=60) as client:
        fill(client, "1")
        held, plain = client.scan(snapshot=True), client.scan()
        first = [next(held), next(plain)]
        assert first[0] == first[1]
        node.end()
        start("n1")
        assert len(list(plain)) == KEYS - 1
        with pytest.raises(Compacted, match="begin the scan again"):
            list(held)


@pytest.mark.parametrize(("groups", "ending"), [(1, "head"), (2, "head"), (1, "SIGTERM")])
def test_an_export_that_ends_early_releases_its_snapshot(start: Start, groups: int, ending: str) -> None:
    rest = address(start("n1"))
    with (
        Client(rest, timeout=PATIENCE_S, retry=Retry(max_attempts=1)) as once,
        Client(rest, timeout=PATIENCE_S) as client,
    ):
        if groups > 1:
            client.set_shards(groups=groups)
            settle(client)
        for begin in range(0, 4000, 1000):
            client.batch([Set(f"k{number}", "v" * 200) for number in range(begin, begin + 1000)])
        others = [client.keys(snapshot=True, page_size=1) for _ in range(HOLDS_MAX - 1)]
        assert {next(scan) for scan in others} == {"k0"}
        with subprocess.Popen([sys.executable, "-m", "dkv", "export", "-n", rest], stdout=subprocess.PIPE) as export:
            assert export.stdout.readline()
            with pytest.raises(Busy):
                next(once.keys(snapshot=True))
            export.stdout.close() if ending == "head" else export.terminate()
            assert export.wait(PATIENCE_S) == (5 if ending == "head" else 143)
        assert next(client.keys(snapshot=True)) == "k0"
