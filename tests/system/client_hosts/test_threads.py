"""The client's background work goes on, or tells the program, whatever happens to its threads."""

import threading

import pytest

from dkv.client import Client, ClientClosed, WaitTimeout
from tests.dkv.client.interpreter import run_python
from tests.system.client_hosts.interrupting import is_interrupted
from tests.system.processes import PATIENCE_S

pytestmark = pytest.mark.slow

BESIDE_SENTRY = """
import sys, time
import sentry_sdk
from dkv.client import Client

sentry_sdk.init(dsn="")  # It wraps threads, but has no address to report to.
with Client(sys.argv[1], timeout=60) as client, client.mirror("web/") as mirror:
    with client.lock("job", ttl=2) as held, client.ephemeral("web/1", "here", ttl=2) as key:
        revision = key.revision
        time.sleep(3)
        held.check()
        assert (client.get_row("web/1").revision, mirror.get("web/1")) == (revision, "here")
"""


def test_locks_keys_and_mirrors_work_after_sentry_has_wrapped_threads(one_node):
    run_python(BESIDE_SENTRY, *one_node.addresses)


WITHOUT_NEW_THREADS = """
import sys, threading, time
from dkv.client import Client
from tests.waiting import eventually

told, failures = [], []
threading.excepthook = failures.append
with Client(sys.argv[1], timeout=60) as client:
    held = client.lock("kept", ttl=2, on_lost=lambda: told.append("kept")).acquire()
    client.lock("revoked", ttl=2, on_lost=lambda: 1 / 0).acquire()
    threading.stack_size(1 << 50)
    client.unlock("revoked")
    eventually(lambda: [failure.exc_type for failure in failures], [ZeroDivisionError])
    time.sleep(3)
    held.check()
    client.unlock("kept")
    eventually(lambda: told, ["kept"])
"""


def test_locks_are_renewed_and_their_loss_is_reported_while_no_thread_can_start(one_node):
    run_python(WITHOUT_NEW_THREADS, *one_node.addresses)


def test_a_signal_handler_can_open_a_mirror_while_its_thread_holds_the_clients_lock(one_node):
    with Client(one_node.addresses, PATIENCE_S) as client:
        client.set("config/colour", "red")
        with client._own_lock(), client.mirror("config/") as config:
            before = config.snapshot()
            assert before == {"config/colour": "red"}
            with Client(one_node.addresses, PATIENCE_S) as other:
                other.set("config/colour", "blue")
            assert config.wait(before, timeout=PATIENCE_S) == {"config/colour": "blue"}


def test_a_mirror_follows_after_a_wait_was_interrupted_at_any_point(one_node):
    with Client(one_node.addresses, PATIENCE_S) as client, client.mirror("count") as mirror:
        for point in range(1000):
            if not is_interrupted(point, lambda: mirror.wait(timeout=0.001), WaitTimeout):
                break
            before = mirror.snapshot()
            client.set("count", str(point))
            assert mirror.wait(before, timeout=PATIENCE_S) == {"count": str(point)}
        assert 20 < point < 999


def test_entering_a_mirror_raises_if_its_thread_ends_before_it_begins(one_node, monkeypatch):
    client = Client(one_node.addresses)
    monkeypatch.setattr(threading.Thread, "run", lambda thread: None)
    with client, pytest.raises(ClientClosed, match="thread"), client.mirror():
        pass


IN_UWSGI_WITHOUT_THREADS = """
import logging, sys, types
from dkv.client import Client

logging.basicConfig(stream=sys.stdout)
sys.modules["uwsgi"] = types.SimpleNamespace(has_threads=0, worker_id=lambda: 1)  # As before 2.0.27.
with Client(sys.argv[1], timeout=60) as client:
    for _ in range(2):
        with eval(sys.argv[2]):
            pass
"""


@pytest.mark.parametrize("block", ["client.mirror('none/')", "client.lock('brief')"])
def test_the_client_warns_once_if_uwsgi_runs_without_threads(one_node, block):
    assert run_python(IN_UWSGI_WITHOUT_THREADS, *one_node.addresses, block).count("--enable-threads") == 1
