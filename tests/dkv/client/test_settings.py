"""Clients from the environment and from pickles, and the slips that are caught."""

import copy
import multiprocessing
import pickle
import random
import re
import ssl
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from operator import attrgetter, methodcaller
from pathlib import Path

import pytest

from dkv.cli.keys import key_commands
from dkv.client import AsyncClient, BadArgument, Client, Locked, Retry
from dkv.client.session import PROCESSES_MAX
from tests.dkv.client.conftest import Answer
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, Process

ROOT = Path(__file__).parents[3]
both = pytest.mark.parametrize("kind", [Client, AsyncClient])


@pytest.fixture
def variables(tmp_path, monkeypatch):
    (tmp_path / "token").write_text("first\nsecond\n")
    values = {"DKV_NODES": "'a:1, b:2'", "DKV_TOKEN_FILE": f"{tmp_path}/token", "DKV_TLS_CA": str(Pki(tmp_path).ca)}
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    return values


def described(client):
    settings = client._session.settings()
    return settings["nodes"], settings["token"], settings["ca"]


@both
def test_from_env_reads_the_same_environment_variables_as_the_cli(kind, variables, monkeypatch):
    assert {option.envvar for option in key_commands()[0].params} - {None} == variables.keys()
    assert described(kind.from_env()) == (("a:1", "b:2"), "first", variables["DKV_TLS_CA"])
    assert described(kind.from_env(nodes="c:3", token=None, ca=None)) == (("c:3",), None, None)
    for name in variables:
        monkeypatch.setenv(name, "")
    assert described(client := kind.from_env(timeout=9)) == (("127.0.0.1:30001",), None, None)
    assert (type(client), client._session.timeout_s) == (kind, 9)


@pytest.mark.parametrize("name", ["DKV_NODES", "DKV_TOKEN_FILE", "DKV_TLS_CA"])
def test_from_env_raises_bad_argument_for_an_invalid_variable(variables, monkeypatch, name):
    monkeypatch.setenv(name, "nowhere")
    with pytest.raises(BadArgument, match="nowhere"):
        Client.from_env()


@both
def test_an_unpickled_client_keeps_its_settings_and_generates_distinct_ids(kind, variables):
    more = {"session": True, "spread_reads": True, "process": 4, "token": "t", "ca": variables["DKV_TLS_CA"]}
    client = kind("a:1,b:2", 7, "weak", Retry(3), print, rng=random.Random(1), **more)
    copies = [pickle.loads(pickle.dumps(client)) for _ in range(2)]
    assert type(copies[0]) is kind
    assert copies[0]._session.settings() == client._session.settings()
    assert {"timeout": 7, "level": "weak", "history": print, **more}.items() <= client._session.settings().items()
    assert len({each._session.fresh_id() for each in (client, *copies)}) == 3


class Prefixed(Client):
    def __init__(self, prefix, **settings):
        self.prefix = prefix
        super().__init__("a:1", **settings)


@both
def test_pickled_state_contains_user_attributes_but_no_client_internals(kind):
    client = kind("a:1")
    client.lock("a")
    client.colour = "green"
    assert client.__reduce__()[2] == {"colour": "green"}


def test_a_subclass_with_other_arguments_can_be_pickled_and_copied():
    twin = pickle.loads(pickle.dumps(Prefixed("shop/", token="t")))
    assert (type(twin), twin.prefix, described(twin)) == (Prefixed, "shop/", (("a:1",), "t", None))
    client = Prefixed("shop/", ca=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    assert vars(copy.copy(client)) == vars(client)


class WithSlot(Client):
    __slots__ = ("colour",)


class WithState(Client):
    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name != "stream"}


@pytest.mark.parametrize(("kind", "stream"), [(WithSlot, None), (WithState, sys.stdout)], ids=["slots", "state"])
def test_a_subclass_can_control_which_of_its_attributes_are_pickled(kind, stream):
    client = kind("a:1")
    client.colour, client.stream = "green", stream
    assert pickle.loads(pickle.dumps(client)).colour == copy.copy(client).colour == "green"


def test_pickling_keeps_tls_enabled_and_refuses_a_client_with_an_ssl_context():
    assert pickle.loads(pickle.dumps(Client("https://a")))._session.tls is not None
    with pytest.raises(TypeError, match="ca="):
        pickle.dumps(Client("a:1", ca=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


@pytest.mark.slow
def test_a_client_in_use_can_be_passed_to_a_spawned_process(node):
    with (
        Client(node.address, 60, process=3) as client,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        assert client.get("k") == pool.submit(methodcaller("get", "k"), client).result() == "v"
        pid, process = divmod(pool.submit(attrgetter("process"), client).result(), PROCESSES_MAX)
    assert (pid > 0, process) == (True, 3)


def test_get_returns_its_default_only_for_a_missing_key(node, connect):
    client = connect(node.address)
    node.script = [Answer(body={"val": "", "revision": 1}), Answer(404, {"error": "No.", "code": "KEY_NOT_FOUND"})]
    assert [client("get", "k", default=5), client("get", "k", default=5), client("get", "k")] == ["", 5, None]


@pytest.mark.slow
def test_lock_errors_name_python_arguments_in_the_client_and_options_in_the_cli(tmp_path):
    with closing(Process(tmp_path, "n1")) as node:
        address = node.wait_ready().ready["rest"]
        with Client(address, PATIENCE_S) as client, client.lock("a", ttl=600):
            for timeout in (0, 1):
                with pytest.raises(Locked, match=r"is held by .* renewed\. To wait longer .* timeout=, [^=]*$"):
                    client.lock("a", timeout=timeout).acquire()
            command = [sys.executable, "-m", "dkv", "lock", "a", "--wait", "0", "--nodes", address]
            assert "larger --wait" in subprocess.run(command, capture_output=True, text=True).stderr


SLIPS = """
from dkv.client import AsyncClient, Client, Clinet  # slip
client = Client.from_env(level="waek")  # slip
Client("a:1", level="linearisable")  # slip
AsyncClient("a:1").scan(level="strnog")  # slip
client.get("k", "waek")  # slip
client.wait("k", "exist")  # slip
client.get("k", "weak").upper()  # slip
client.get("k", "weak", default="").upper()
async def stop() -> None: ...
client.lock("a", on_lost=stop)  # slip
AsyncClient.from_env(level="none").lock("a", on_lost=stop)
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_manuals_examples_pass_mypy_and_deliberate_mistakes_fail_it(tmp_path):
    (tmp_path / "slips.py").write_text(SLIPS)
    for page in ("README.md", *(f"dkv/docs/{name}.md" for name in ("python-client", "recipes"))):
        blocks = re.findall(r"^```python\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
        blocks = [block for block in blocks if "def test_" not in block]  # Tests have no types.
        (tmp_path / f"{Path(page).stem.replace('-', '_')}.py").write_text("\n".join(blocks))
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", f"--cache-dir={tmp_path}/cache"]
    found = subprocess.run([*command, *tmp_path.glob("*.py")], cwd=ROOT, capture_output=True, text=True).stdout
    expected = {("slips", str(number)) for number, line in enumerate(SLIPS.split("\n"), 1) if line.endswith("# slip")}
    assert set(re.findall(r"(\w+)\.py:(\d+): error", found)) == expected, found
