"""How both HTTP servers name a request's command: in the metrics, in the log and in ``GET /v1/top``."""

import asyncio

import pytest

from dkv.api.admission.limits import Limits
from tests.waiting import until

pytestmark = pytest.mark.asyncio

SET = {"cmd": "set", "key": "shop/secret", "val": "1"}
GET = {"cmd": "get", "key": "shop/secret"}


async def counted(edge):
    lines = (await edge.ask("GET", "/metrics")).body.decode().splitlines()
    return {line.removeprefix("dkv_commands_total") for line in lines if line.startswith("dkv_commands_total")}


async def test_a_command_counts_the_same_by_every_route_and_not_if_it_was_forwarded(start_edge):
    async with start_edge() as edge:
        await edge.ask("POST", "/", SET)
        await edge.ask("PUT", "/v1/kv/shop/secret", {"val": "1"})
        await edge.ask("PUT", "/v1/kv/shop/secret", {"val": "1"}, X_DKV_Forwarded_By="n2")
        await edge.ask("POST", "/", GET)
        await edge.ask("GET", "/v1/kv/shop/secret")
        await edge.ask("POST", "/", [GET, GET])
        await edge.ask("POST", "/", [SET, GET])
        await edge.ask("POST", "/", b"nonsense")
        await edge.ask("POST", "/?ping")
        await edge.ask("GET", "/status")
        assert await counted(edge) == {
            '{code="200",command="set",kind="write"} 2.0',
            '{code="200",command="get",kind="read"} 2.0',
            '{code="200",command="batch",kind="read"} 1.0',
            '{code="200",command="batch",kind="write"} 1.0',
            '{code="400",command="unknown",kind="unknown"} 1.0',
        }


@pytest.mark.parametrize(
    ("key", "folder"), [("session/secret", "session/"), ("a:b/secret", "a:"), ("secret", None), ("secret:", None)]
)
async def test_a_slow_requests_line_has_no_more_of_the_key_than_its_folder(start_edge, caplog, key, folder):
    async with start_edge(limits=Limits(slow_request_s=-1)) as edge:
        await edge.ask("POST", "/", {**SET, "key": key}, User_Agent="web%20app")
    (line,) = [vars(record) for record in caplog.records if record.message == "slow request"]
    assert (line["command"], line["client_name"], line.get("folder")) == ("set", "web app", folder)
    assert "secret" not in repr(line)


async def test_an_overloaded_node_names_the_client_that_it_refuses_and_samples_only_meanwhile(start_edge):
    async with start_edge(limits=Limits(in_flight_max=0)) as edge:

        async def refused_clients():
            asking = asyncio.create_task(edge.ask("GET", "/v1/top?time=0.1"))
            while not asking.done():
                assert (await edge.ask("POST", "/", GET, User_Agent="flood")).status == 429
            clients = asking.result().body["clients"]
            return [(each["name"], each["address"], each["connections"]) for each in clients if each["errors_per_s"]]

        await until(refused_clients, [("flood", "127.0.0.1", 1)])
        assert edge.server._top._sampling.samples == []


@pytest.mark.parametrize("time", ["0", "61", "soon", "-1", "nan"])
async def test_a_sample_has_a_bounded_time(start_edge, time):
    async with start_edge() as edge:
        assert (await edge.ask("GET", f"/v1/top?time={time}")).status == 400
