"""The client's background work goes on, or tells the program, whatever happens to its threads."""

import pytest

from tests.dkv.client.interpreter import run_python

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
