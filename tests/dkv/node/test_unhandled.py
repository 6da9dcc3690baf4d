"""Which errors end the node, and which only a connection."""

import logging
import ssl
from unittest.mock import Mock

import pytest

from dkv.errors import FatalError
from dkv.node.unhandled import handle_unhandled
from dkv.runtime.connection_errors import ConnectionErrors
from dkv.runtime.logs import LINES_PER_SECOND

pytestmark = pytest.mark.breaks_connections


def raised(error, *modules):
    """``error`` with a traceback through these modules."""
    for module in reversed(modules):
        with pytest.raises(type(error)):
            exec("raise error", {"__name__": module, "error": error})
    return error


@pytest.mark.parametrize(
    ("error", "has_transport", "ends"),
    [
        (raised(AssertionError(), "aiohttp.web_protocol"), False, "connection"),
        (raised(AssertionError(), "dkv.api.lane.protocol", "dkv.api.lane.pipeline"), True, "connection"),
        (raised(AssertionError(), "dkv.gossip.kernel"), True, "connection"),
        (raised(KeyError(), "dkv.net.links"), True, "connection"),
        (raised(ConnectionResetError(), "dkv.api.lane.protocol"), True, "nothing"),
        (raised(KeyError(), "dkv.node.status"), False, "nothing"),
        (raised(AssertionError(), "dkv.gossip.kernel"), False, "node"),
        (raised(AssertionError(), "dkv.net.links", "dkv.raft.host"), True, "node"),
        (raised(AssertionError(), "dkv.api.lane.hot", "dkv.raft.storage.journal", "dkv.runtime.files"), True, "node"),
        (raised(AssertionError(), "dkv.api.lane.hot", "pysyncobj.syncobj"), True, "node"),
        (raised(FatalError(), "dkv.api.lane.hot"), True, "node"),
        (ExceptionGroup("", [KeyError(), raised(AssertionError(), "dkv.kv.rows")]), True, "node"),
    ],
)
def test_the_traceback_decides_whether_an_error_stops_the_node_or_only_a_connection(error, has_transport, ends):
    errors, fatal, transport = ConnectionErrors(), [], Mock()
    context = {"exception": error} | ({"transport": transport} if has_transport else {})
    handle_unhandled(errors, fatal.append, Mock(time=float), context)
    assert (len(fatal), errors.count) == (ends == "node", ends == "connection")
    assert transport.abort.called == (has_transport and ends == "connection")


def test_an_abandoned_tls_handshake_is_not_logged_as_an_error(caplog):
    caplog.set_level(logging.INFO)
    context = {"message": "Future exception was never retrieved", "exception": ssl.SSLError(), "future": Mock()}
    handle_unhandled(ConnectionErrors(), pytest.fail, Mock(time=float), context)
    assert [record.levelno for record in caplog.records] == [logging.INFO]


def test_connection_errors_are_all_counted_but_only_a_few_per_second_are_logged(caplog):
    errors = ConnectionErrors()
    for now in [1.0] * 100 + [2.0]:
        errors.note(now, KeyError())
    assert len(caplog.records) == LINES_PER_SECOND + 1
    assert (errors.count, caplog.records[-1].suppressed) == (101, 100 - LINES_PER_SECOND)
