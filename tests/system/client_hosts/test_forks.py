"""A forked child begins with the newest keys that it can get, follows them, and holds nothing of its parent's."""

import pytest

from tests.dkv.client.interpreter import run_python
from tests.pki import Pki

pytestmark = pytest.mark.slow

PRELUDE = """
import ctypes, logging, os, signal, sys, time, traceback
from dkv.client import Client
from dkv.client.mirrors import cache, followers
from tests.waiting import eventually

logging.disable()
followers.FRESH_S = 60
address, node, path, *more = sys.argv[1:]
client = Client(address, timeout=60, ca=more[0] if more else None)
client.set("flag", "old")

def fork(work, fork=os.fork):
    '''Return a function that lets the child do its work, and fails unless that succeeds.'''
    awaited, go = os.pipe()
    if (pid := fork()) == 0:
        try:
            os.close(go)
            os.read(awaited, 1)
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    os.close(awaited)

    def finish():
        os.write(go, b"x")  # gevent defers the closing of a pipe.
        os.close(go)
        assert os.waitpid(pid, 0)[1] == 0

    return finish

def expect(found, wanted):
    assert found == wanted, found
"""


@pytest.fixture
def run(start, tmp_path):
    def run(program, *, has_tls=False, patch=""):
        pki = Pki(tmp_path / "pki")
        node = start("n1", *(pki.flags("n1") if has_tls else ()))
        arguments = [node.ready["rest"], node.child.pid, tmp_path / "flags.cache", *[pki.ca] * has_tls]
        run_python(f"{patch}\n{PRELUDE}\n{program}\nos._exit(0)", *map(str, arguments))

    return run


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"], ids=["with hooks", "without hooks"])
def test_the_first_read_in_a_child_has_a_change_from_after_the_fork(run, fork):
    run(f"""
from dkv.client import uwsgi
uwsgi.forks_unsafely = lambda: os.getpid() == parent  # A fork without the hooks needs a parent without threads.
parent = os.getpid() if {fork} is not os.fork else None
with client.mirror("flag") as flags:
    expect((flags["flag"], flags.trouble), ("old", None))
    finish = fork(lambda: expect((flags["flag"], flags.trouble), ("new", None)), {fork})
    client.set("flag", "new")
    time.sleep(0.002)
    finish()
""")


def test_a_child_follows_after_its_first_read_was_interrupted_at_any_point(run):
    run("""
from tests.system.client_hosts.interrupting import is_interrupted

def work():
    if not is_interrupted(point, flags.snapshot):
        open(path + ".done", "w").close()
    client.set("flag", str(point))
    if (seen := flags.snapshot())["flag"] != str(point):
        expect(flags.wait(seen, timeout=20)["flag"], str(point))

with client.mirror("flag") as flags:
    for point in range(1000):
        fork(work)()
        if os.path.exists(path + ".done"):
            break
assert 50 < point < 999, point
""")


def test_in_an_outage_a_child_takes_the_keys_that_were_saved_after_the_fork(run):
    run("""
def work():
    followers.FRESH_S = 1
    flags.snapshot()
    eventually(lambda: flags["flag"], "new")
    assert flags.trouble is not None

with client.mirror("flag", cache=path) as flags:
    finish = fork(work)
    client.set("flag", "new")
    eventually(lambda: getattr(cache.load(path, "flag"), "values", None), {"flag": "new"})
    os.kill(int(node), signal.SIGKILL)
    finish()
""")


@pytest.mark.parametrize(("recent_s", "read"), [(600, "old"), (0, "new")], ids=["just forked", "forked long ago"])
def test_a_child_skips_its_wait_only_just_after_a_fork_in_an_outage(run, recent_s, read):
    run(f"""
import threading
from dkv.client import Unreachable
followers.RECENT_S = {recent_s}

def work():
    if "{read}" == "old":
        os.kill(int(node), signal.SIGSTOP)
        followers.FRESH_S = 600
    expect(flags["flag"], "{read}")

with client.mirror("flag") as flags:
    flags._state._error = Unreachable("The cluster is down.")
    finish = fork(work)
    client.set("flag", "new")
    finish()
    os._exit(0)
""")


def test_in_an_outage_a_child_waits_for_only_one_of_its_mirrors(run):
    run("""
def work():
    os.kill(int(node), signal.SIGKILL)
    followers.FRESH_S, followers.RECENT_S = 0.1, 600
    first.snapshot()
    followers.FRESH_S = 600
    signal.alarm(30)
    expect(second["flag"], "old")

with client.mirror("flag") as first, client.mirror("flag") as second:
    fork(work)()
    os._exit(0)
""")


def test_a_child_reads_a_mirror_whose_block_has_ended_without_waiting(run):
    run("""
with client.mirror("flag") as flags:
    pass
fork(lambda: expect((flags["flag"], type(flags.trouble).__name__), ("old", "ClientClosed")))()
""")


def test_a_daemon_saves_its_cache_although_its_parent_has_ended_during_a_save(run):
    run("""
from dkv.client.mirrors import cache_files
saving = cache_files.locked(path)
saving.__enter__()
parent = os.getpid()
if os.fork():
    os._exit(0)
eventually(lambda: os.getppid() != parent, True)
with client.mirror("flag", cache=path):
    eventually(lambda: os.path.exists(path), True)
""")


def test_a_lock_file_that_was_opened_during_a_fork_is_not_used(run):
    run("""
import io, pytest
from dkv.client import forks

def open_and_fork():
    file = io.FileIO(path, "w")
    fork(lambda: None)()
    return file

with pytest.raises(BlockingIOError):
    forks.open_unshared(open_and_fork)
forks.open_unshared(lambda: io.FileIO(path, "w")).close()
""")


def test_a_child_closes_its_parents_connections_and_frees_no_tls_object(run):
    program = """
import psutil
from dkv.client import threads
watch = client.watch("flag")
threads.join(threads.REQUEST_THREADS, 60)
context = client._session.tls
references = sys.getrefcount(context)  # Each TLS object has one.
assert psutil.Process().net_connections()
fork(lambda: expect((sys.getrefcount(context), psutil.Process().net_connections()), (references, [])))()
client.set("flag", "new")
expect(next(watch).val, "new")
"""
    run(program, has_tls=True)


def test_an_ssl_context_from_before_gevents_patches_is_named_in_the_error(run):
    program = """
import ssl, warnings, pytest
from dkv.client import Retry, Unreachable
own = Client(address, timeout=60, retry=Retry(1), ca=ssl.create_default_context(cafile=more[0]))
of_file = Client(address, timeout=60, ca=more[0])

def work():
    from gevent import monkey
    warnings.simplefilter("ignore")
    monkey.patch_all()
    expect(of_file.get("flag"), "old")
    expect(of_file._unbound().get("flag"), "old")
    with pytest.raises(Unreachable, match="SSLContext was made before gevent"):
        own.get("flag")

fork(work)()
"""
    run(program, has_tls=True)


def test_a_handlers_runtime_error_reaches_the_program_from_a_childs_first_read(run):
    run("""
import pytest

def on_alarm(*_):
    raise RuntimeError("the job's time is over")

def work():
    os.kill(int(node), signal.SIGSTOP)
    signal.signal(signal.SIGALRM, on_alarm)
    followers.FRESH_S = 20
    with pytest.raises(RuntimeError, match="the job's time"):
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        flags.get("flag")

with client.mirror("flag") as flags:
    fork(work)()
    os._exit(0)
""")


PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()",
}


@pytest.mark.parametrize("library", PATCHES)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_greenlets_share_calls_watches_mirrors_and_leases_and_a_child_watches_on(run, library, has_tls):
    program = """
import threading

def add():
    with client.lock("count", ttl=60):
        client.set("count", str(int(client.get("count", default=0)) + 1))

with client.mirror("count") as counts, client.watch("count") as watch, client.ephemeral("alive", "1", ttl=60):
    seen = []
    workers = [threading.Thread(target=add) for _ in range(5)]
    workers.append(threading.Thread(target=lambda: seen.extend(next(watch).val for _ in range(5))))
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    expect(seen, list("12345"))
    eventually(lambda: counts.get("count"), "5")
    client.set("count", "6")
    fork(lambda: expect((next(watch).val, counts["count"], client.get("alive")), ("6", "6", "1")))()
    expect(next(watch).val, "6")
expect(client.get("alive"), None)
"""
    run(program, has_tls=has_tls, patch=PATCHES[library])


def test_a_renewal_that_is_open_at_a_fork_does_not_set_the_key_again_in_the_child(run):
    program = """
from dkv.client.locking.lease_states import State

with client.ephemeral("alive", "1", ttl=6):
    (record,) = client._renewals._records.values()
    os.kill(int(node), signal.SIGSTOP)
    eventually(lambda: record.state is State.RENEWING and bool(client._pool.busy_connections()), True)
    finish = fork(lambda: time.sleep(1))
    os.kill(int(node), signal.SIGCONT)
finish()
expect(client.get("alive"), None)
"""
    run(program, patch=PATCHES["gevent"])
