"""What a client tells the nodes about itself, and what it tells its application about its calls."""

import pickle
import subprocess
import sys

import pytest

from dkv.client import BadArgument, Client, Forbidden
from dkv.client.observers import program_name
from tests.dkv.client.conftest import Answer

FOUND = Answer(body={"val": "v", "revision": 7, "found": True})


def refusal(status, code, *, retryable):
    return Answer(status, {"error": "no", "code": code, "outcome": "not_applied", "retryable": retryable})


@pytest.mark.parametrize(
    ("argument", "name"),
    [
        ("/srv/web.py", "web.py"),
        ("/srv/shop/__main__.py", "shop"),
        ("-c", "python"),
        ("", "python"),
        (None, "python"),
        (b"web.py", "python"),
    ],
)
def test_a_client_is_named_after_its_program(argument, name, monkeypatch):
    monkeypatch.setattr(sys, "argv", [argument])
    assert program_name() == name


def test_every_request_has_the_clients_name(node, connect):
    connect(node.address, name="web app")("set", "k", "v")
    requests = [*node.asked_for_mark, *node.seen]
    assert {request.headers["user-agent"] for request in requests} == {"web%20app"}


def test_each_call_is_reported_once_with_its_attempts_and_its_error(node, connect):
    calls = []
    client = connect(node.address, on_call=calls.append)
    node.script = [refusal(503, "NO_LEADER", retryable=True), FOUND, refusal(403, "FORBIDDEN", retryable=False)]
    assert client("get", "k") == "v"
    with pytest.raises(Forbidden):
        client("renew", "k", 5)
    with pytest.raises(Forbidden):
        client("status")
    assert [(call.command, call.attempts, call.node, call.error, call.is_background) for call in calls] == [
        ("get", 2, node.address, None, False),
        ("renew", 1, node.address, "FORBIDDEN", False),
        ("status", 1, node.address, "FORBIDDEN", False),
    ]
    assert all(call.duration_s > 0 for call in calls)


def test_a_callbacks_own_calls_are_not_reported(node):
    node.script = [FOUND]
    with Client(node.address, on_call=lambda call: client.set("last", call.command)) as client:
        client.get("k")
        client.get("k")
    assert [seen.command["cmd"] for seen in node.seen] == ["get", "set"] * 2


def test_a_callbacks_exception_is_logged_and_changes_no_result(node, connect, caplog):
    client = connect(node.address, on_call=lambda call: 1 / 0)
    node.script = [FOUND, refusal(403, "FORBIDDEN", retryable=False)]
    assert client("get", "k") == "v"
    with pytest.raises(Forbidden):
        client("get", "k")
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [ZeroDivisionError] * 2


async def coroutine_function(call):
    pass


@pytest.mark.parametrize("settings", [{"on_call": coroutine_function}, {"on_call": "print"}, {"name": b"web"}])
def test_an_unusable_name_or_callback_is_refused(settings):
    with pytest.raises(BadArgument):
        Client("127.0.0.1:1", **settings)


def test_a_pickled_client_keeps_its_name_and_its_callback():
    session = pickle.loads(pickle.dumps(Client("127.0.0.1:1", name="web", on_call=repr)))._session
    assert (session.name, session.observers.of_calls) == ("web", (repr,))


@pytest.mark.slow
def test_importing_the_client_does_not_import_prometheus_client():
    code = "import sys, dkv.client; sys.exit('prometheus_client' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
