"""Mirrors of several pages at real nodes."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dkv.client import Busy, Client, Set
from dkv.client.mirrors import loading
from dkv.client.watches.watching import Watching
from dkv.protocol.watch_streams import GOAL_HEADER
from dkv.store.scans import HOLDS_MAX
from tests.system.commands import dkv
from tests.system.processes import PATIENCE_S

pytestmark = pytest.mark.slow

KEYS = [f"app/{{{tag}}}/{number:02}" for tag in "abc" for number in range(20)]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(loading, "PAGE_KEYS_MAX", 7)


def filled(node):
    client = Client(node.ready["rest"], PATIENCE_S)
    client.batch([Set(key, "0") for key in KEYS])
    return client


def test_a_mirror_loads_while_the_node_has_no_scan_snapshot_left(start):
    with filled(start("n1")) as client:
        scans = [client.scan(snapshot=True, page_size=1) for _ in range(HOLDS_MAX + 1)]
        for scan in scans[:-1]:
            next(scan)
        with Client(client._session.nodes.given, 0.5) as hasty, pytest.raises(Busy):
            next(hasty.scan(snapshot=True, page_size=1))
        with client.mirror("app/") as mirror:
            assert sorted(mirror) == KEYS


@pytest.mark.parametrize("groups", [1, 3])
def test_a_mirror_that_loads_during_writes_shows_whole_batches(start, groups):
    node = start("n1")
    if groups > 1:
        dkv("shards", "set", "--groups", groups, "-n", node.ready["rest"])
    stop = threading.Event()

    def write():
        for number in range(100_000):
            tag = "abc"[number % 3]
            if stop.is_set():
                return
            if number % 5 == 0:
                client.delete_prefix(f"app/{{{tag}}}/")
            client.batch([Set(key, str(number)) for key in KEYS if key.startswith(f"app/{{{tag}}}")])

    with filled(node) as client, ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            for _ in range(20):
                with client.mirror("app/") as mirror:
                    keys = mirror.snapshot()
                for tag in "abc":
                    assert len({keys.get(key) for key in KEYS if key.startswith(f"app/{{{tag}}}")}) == 1
        finally:
            stop.set()
        writing.result()


def test_a_quiet_mirror_opens_although_other_keys_change_during_its_scan(start, monkeypatch):
    node = start("n1")
    requests = []
    connect, run = Watching._connect, Client._run
    monkeypatch.setattr(Watching, "_connect", lambda *given: requests.append(connect(*given)) or requests[-1])
    with filled(node) as client:
        monkeypatch.setattr(Client, "_run", lambda *given: node.put("other", "1") and run(*given))
        with client.mirror("app/") as mirror:
            assert (sorted(mirror), mirror.trouble) == (KEYS, None)
    assert GOAL_HEADER in requests[0].headers
