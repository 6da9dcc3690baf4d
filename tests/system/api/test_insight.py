"""One real node tells who uses it: metrics by command, the log, ``du`` and ``locks``, and the clients' own metrics."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from dkv.client import AsyncClient, CasMismatch, Client, LockLost, NoSpace, Set
from dkv.client.locking import locks
from dkv.client.metrics import instrument
from tests.paths import DOCS
from tests.system.commands import answer, dkv
from tests.system.processes import PATIENCE_S, Process
from tests.waiting import eventually, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    process = Process(tmp_path_factory.mktemp("insight"), "n1", "--slow-request", "0", "--state-bytes-max", "4MiB")
    try:
        yield process.wait_ready()
    finally:
        process.close()


@pytest.fixture
def address(node):
    return node.ready["rest"]


@pytest.fixture
def client(address):
    with Client(address, PATIENCE_S, name="shop é") as client:
        yield client


def metric(node, name, **labels):
    connection, _ = node.connect()
    with closing(connection):
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


def test_the_python_clients_reads_have_a_latency_apart_from_its_writes(node, client):
    def counts():
        return [metric(node, "dkv_command_duration_seconds_count", command=name) for name in ("get", "set")]

    gets, sets = counts()
    for _ in range(30):
        client.get("k")
    assert counts()[0] >= gets + 30  # A slow get may be sent twice.
    assert counts()[1] == sets
    assert metric(node, "dkv_http_connections") >= 2


def test_a_slow_requests_line_names_its_command_its_client_and_its_folder(node, client):
    def logged():
        client.incr("quota/ada")  # Again and again, since only ten lines a second are written.
        lines = [json.loads(line) for line in node.output().splitlines(keepends=True) if line.endswith("}\n")]
        return {(each["event"], each["client_name"], each["folder"]) for each in lines if each.get("command") == "incr"}

    eventually(logged, {("slow request", "shop é", "quota/")})
    assert "quota/ada" not in node.output()


def test_du_explains_a_full_store_and_its_total_is_the_metric(node, client, address):
    client.keep_history("config/", 3600)
    for number in range(20):
        client.set("config/a:b", str(number) * 500)
    client.set("config/gone", "v")
    client.delete("config/gone")
    for first in range(0, 5000, 1000):
        client.batch([Set(f"user:{number}:name", "v") for number in range(first, first + 1000)])
    with suppress(NoSpace):
        for number in range(20):
            client.set(f"cache/{number}", "v" * 500_000)
    try:
        assert metric(node, "dkv_server_trouble", code="memory_full") == 1
        use = answer("du", "-n", address)
        assert [folder["name"] for folder in use["folders"][:3]] == ["cache/", "user:", "config/"]
        assert use["folders"][1]["keys"] == 5000
        assert use["total"]["memory_bytes"] == pytest.approx(metric(node, "dkv_kv_memory_bytes"), rel=0.01)
        assert use["total"]["history_bytes"] == metric(node, "dkv_history_memory_bytes")
        kept = answer("du", "config/", "-n", address)["folders"]
        assert [(folder["name"], folder["keys"]) for folder in kept] == [("config/a:", 1), ("config/gone", 0)]
        assert "… and 4,998 more" in dkv("du", "user:", "--limit", 2, "-n", address).stdout
    finally:
        client.delete_prefix("cache/")
        eventually(lambda: metric(node, "dkv_server_trouble", code="memory_full"), 0)


def test_locks_lists_holders_and_waiters_in_order_without_their_ids(node, client, address, monkeypatch):
    def wait(label):
        with client.lock("jobs/a", ttl=PATIENCE_S, label=label):
            pass

    async def listed_by_asyncio():
        async with AsyncClient(address, PATIENCE_S) as other:
            return await other.locks("jobs/")

    with ThreadPoolExecutor(2) as threads, client.lock("jobs/a", ttl=PATIENCE_S, label="first") as held:
        for waiting, label in enumerate(("z\x1b[2J", "b"), 1):
            threads.submit(wait, label)
            eventually(lambda: client.lock_state("jobs/a").waiting, waiting)
        (lock,) = asyncio.run(listed_by_asyncio())
        assert (lock.holder.label, lock.holder.token, lock.waiters) == ("first", held.token, ("z\x1b[2J", "b"))
        assert "z\\x1b[2J, b" in dkv("locks", "jobs/", "-n", address).stdout
        reply = node.ask("GET", "/v1/locks?prefix=jobs/")
        assert reply.json["locks"][0]["waiting"] == 2
        assert not re.search("[0-9a-f]{32}", json.dumps(reply.json))
        monkeypatch.setattr(locks, "PAGE_LOCKS", 1)
        monkeypatch.setattr("dkv.client.session.PAGE_LOCKS", 1)
        with client.lock("jobs/b", ttl=PATIENCE_S):
            assert [each.name for each in client.locks("jobs/")] == ["jobs/a", "jobs/b"]
    assert dkv("locks", "jobs/", "-n", address).stdout == "No lock that begins with 'jobs/' is held.\n"


def test_one_line_gives_metrics_of_calls_mirrors_and_lost_locks(client):
    registry = CollectorRegistry()
    instrument(instrument(client, registry), registry)

    def value(name, **labels):
        return registry.get_sample_value(f"dkv_client_{name}", {"client": "shop é", **labels})

    client.set("k", "v")
    with pytest.raises(CasMismatch):
        client.set("k", "v", cas=0)
    assert value("calls_total", command="set", background="false", error="") == 1
    assert value("calls_total", command="set", background="false", error="CAS_MISMATCH") == 1
    assert value("call_duration_seconds_count", command="set", background="false") == 2
    with client.mirror("flags/") as mirror:
        eventually(lambda: value("mirror_trouble", prefix="flags/"), 0)
        assert value("mirror_age_seconds", prefix="flags/") >= 0
    assert (len(mirror), value("mirror_trouble", prefix="flags/")) == (0, None)
    with client.lock("kept", ttl=PATIENCE_S):
        pass
    with pytest.raises(LockLost), client.lock("taken", ttl=PATIENCE_S) as held:
        client.unlock("taken", token=held.token, now=True)
    assert value("locks_lost_total") == 1


@pytest.mark.asyncio
async def test_an_async_client_reports_its_threads_renewals_and_counts_their_loss_once(address):
    calls = []
    registry = CollectorRegistry()
    async with instrument(AsyncClient(address, PATIENCE_S, name="a", on_call=calls.append), registry) as client:
        async with client.ephemeral("here", "v", ttl=1):
            await until(lambda: [call for call in calls if (call.command, call.is_background) == ("renew", True)])
        lock = await client.lock("revoked", ttl=1).acquire()
        await client.unlock("revoked")
        await until(lambda: registry.get_sample_value("dkv_client_locks_lost_total", {"client": "a"}))
        with pytest.raises(LockLost):
            await lock.release()
    assert registry.get_sample_value("dkv_client_locks_lost_total", {"client": "a"}) == 1


def test_the_manuals_recipe_makes_a_child_span_for_each_call(address, monkeypatch):
    blocks = re.findall(r"```python\n(.*?)```", (DOCS / "monitoring.md").read_text(), re.DOTALL)
    (recipe,) = [block for block in blocks if "opentelemetry" in block]
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    monkeypatch.setenv("DKV_NODES", address)
    names = {"Client": Client}
    exec(recipe, names)
    names["client"]._session.timeout_s = PATIENCE_S
    with names["client"] as client, provider.get_tracer("shop").start_as_current_span("checkout"):
        client.set("k", "v")
        with pytest.raises(CasMismatch):
            client.set("k", "v", cas=0)
    first, second, parent = exporter.get_finished_spans()
    assert (first.name, first.parent.span_id, first.attributes["dkv.node"]) == ("set", parent.context.span_id, address)
    assert (first.status.is_ok, second.status.description) == (True, "CAS_MISMATCH")
    assert first.start_time < first.end_time
