"""What an application's link adds to the median of a lone request, without TLS and with ``--production``.

    python -m tests.benchmarks.application_link

One node is called directly and through the link in turn, so that noise meets both alike.
"""

import statistics
import tempfile
import timeit
from functools import partial
from pathlib import Path

from dkv_harness.cluster.access import applications

from dkv.client import Client
from tests.system.testbed import Testbed

ROUNDS = 21
REQUESTS = 100


def median_ms(call):
    return 1000 * statistics.median(timeit.repeat(call, number=1, repeat=REQUESTS))


def report(title, testbed):
    credentials = testbed.cluster.credentials
    connect = partial(Client, token=credentials.token, ca=credentials.ca)
    addresses = [*applications.addresses(testbed.run_dir, "web").values()]
    with connect(testbed.addresses) as direct, connect(addresses) as linked:
        for name, call in (("set", lambda it: it.set("colour", "green")), ("get", lambda it: it.get("colour"))):
            rounds = [(median_ms(partial(call, direct)), median_ms(partial(call, linked))) for _ in range(ROUNDS)]
            direct_ms = statistics.median(plain_ms for plain_ms, _ in rounds)
            added_ms = statistics.median(linked_ms - plain_ms for plain_ms, linked_ms in rounds)
            print(f"{title:12} {name}  direct {direct_ms:.2f} ms  added {added_ms:.2f} ms")


def main():
    for title, flags in (("plain", ()), ("production", ("--production",))):
        with tempfile.TemporaryDirectory() as folder:
            testbed = Testbed(Path(folder) / "run")
            try:
                testbed.verb("up", "1", "-d", *flags)
                report(title, testbed)
            finally:
                testbed.down()


if __name__ == "__main__":
    main()
