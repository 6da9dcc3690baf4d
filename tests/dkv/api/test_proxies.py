"""The client's address behind trusted proxies: how it is found, logged and forwarded."""

import pytest

from dkv.api.admission.limits import Limits
from dkv.api.proxies import TrustedProxies
from tests.dkv.api.followers import follow

NODE = "192.0.2.1"
CLIENT = "203.0.113.7"
PROXIES = TrustedProxies(["10.0.0.0/24", "fd00::1"], lambda: [NODE])
LOGS_ALL = Limits(slow_request_s=-1)


@pytest.mark.parametrize(
    ("peer", "header", "client"),
    [
        ("10.0.0.5", CLIENT, CLIENT),
        ("::ffff:10.0.0.5", CLIENT, CLIENT),
        ("fd00::1", "2001:DB8:0::7", "2001:db8::7"),
        ("10.0.0.5", f"198.51.100.1, {CLIENT}", CLIENT),
        ("10.0.0.5", f"forged, {CLIENT},10.0.0.6", CLIENT),
        ("10.0.0.5", "10.0.0.7, 10.0.0.6", "10.0.0.7"),
        ("10.0.0.5", f"{CLIENT}, unknown", ""),
        ("10.0.0.5", "fe80::1%any text", ""),
        ("10.0.0.5", f"{CLIENT}:4711, 10.0.0.6:80", CLIENT),
        ("10.0.0.5", "[2001:db8::7]:4711", "2001:db8::7"),
        ("10.0.0.5", "[2001:db8::7]", "2001:db8::7"),
        ("10.0.0.5", "2001:db8::7:80", "2001:db8::7:80"),
        ("10.0.0.5", f"{CLIENT}:http", ""),
        ("10.0.0.5", "", ""),
        ("10.0.1.5", CLIENT, ""),
        (NODE, CLIENT, ""),
        ("", CLIENT, ""),
    ],
)
def test_the_client_address_is_taken_from_the_last_entry_added_by_a_trusted_proxy(peer, header, client):
    assert PROXIES.client_behind(peer, header, is_forwarded=False) == client


@pytest.mark.parametrize(("peer", "client"), [(NODE, CLIENT), ("192.0.2.2", "")])
def test_the_client_address_of_a_forwarded_request_is_trusted_only_from_a_node(peer, client):
    assert PROXIES.client_behind(peer, CLIENT, is_forwarded=True) == client


@pytest.mark.parametrize(("trusted", "client"), [(["127.0.0.1"], CLIENT), ([], None)], ids=["trusted", "default"])
@pytest.mark.asyncio
async def test_follower_and_leader_log_the_client_of_a_forwarded_write(start_edge, caplog, trusted, client):
    at_leader = TrustedProxies(["10.0.0.5"], lambda: ["127.0.0.1"])
    async with (
        start_edge(limits=LOGS_ALL, proxies=at_leader) as leader,
        start_edge(limits=LOGS_ALL, proxies=TrustedProxies(trusted)) as follower,
    ):
        follow(follower, leader.rest)
        assert (await follower.ask("PUT", "/v1/kv/k?forward=1", "v", X_Forwarded_For=CLIENT)).status == 200
    lines = [vars(record) for record in caplog.records if record.message == "slow request"]
    assert [(line["client"], line.get("forwarded_for")) for line in lines] == [("127.0.0.1", client)] * 2
