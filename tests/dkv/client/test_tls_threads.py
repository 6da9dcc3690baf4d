"""A process does not exit while a background request of the client may be inside OpenSSL."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

PROGRAM = """
import math, socket, ssl, sys, threading, time
from dkv.client.locking import locks
from dkv.client.locking.renewals import Renewals, Runner
from dkv.client.transport import dialling, tls_threads

tls_threads.EXIT_WAIT_S = float(sys.argv[1])
listener = socket.create_server(("127.0.0.1", 0))

def probe():
    try:
        dialling.dial("127.0.0.1:%d" % listener.getsockname()[1], 600, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    except OSError:
        print("the handshake ended", flush=True)

class Lease:
    key, name, ttl_s = None, "l", math.inf
    renewing = lambda self: (yield locks.renew("l", "me", 10, 7), 600)
    next_at = lambda self, now, error: now if self not in renewals._records else math.inf
    ends_at = lambda self: math.inf

if sys.argv[3] == "renewal":
    renewals = Renewals(lambda: Runner(lambda call, timeout_s: probe()), time.monotonic)
    renewals.add(Lease())
else:
    threading.Thread(target=probe, name="dkv-probe", daemon=True).start()
accepted, _ = listener.accept()
accepted.recv(1)
hang_up = threading.Timer(float(sys.argv[2]), accepted.close)
hang_up.daemon = True
hang_up.start()
"""


def output(work, *, exit_wait_s, handshake_s):
    command = [sys.executable, "-c", PROGRAM, str(exit_wait_s), str(handshake_s), work]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


@pytest.mark.parametrize("work", ["probe", "renewal"])
def test_exit_waits_for_a_running_handshake(work):
    assert output(work, exit_wait_s=60, handshake_s=0.5) == "the handshake ended\n"


def test_process_exit_waits_only_a_limited_time_for_a_hanging_handshake():
    assert output("probe", exit_wait_s=0.2, handshake_s=600) == ""
