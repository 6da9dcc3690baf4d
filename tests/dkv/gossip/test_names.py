"""Names with no address or with several, and which of its own a member tells."""

import pytest

from dkv.gossip.agent.names import ADDRESSES_MAX, NotFound, choose_own, look_up
from tests.dkv.resolver import resolve_by


@pytest.mark.asyncio
async def test_a_host_name_resolves_to_its_distinct_addresses_up_to_a_limit() -> None:
    resolve_by({"db": ["10.0.0.1", "fd00::1", "10.0.0.1"], "many": [f"10.0.0.{last}" for last in range(99)]})
    assert await look_up("db:80", 1) == [("10.0.0.1", 80), ("fd00::1", 80)]
    assert len(await look_up("many", 1)) == ADDRESSES_MAX
    for nowhere in ("nowhere", "a" * 300, "\udc80", "x..y"):
        with pytest.raises(NotFound, match="no such host"):
            await look_up(nowhere, 1)


@pytest.mark.parametrize(
    ("ips", "bound", "current", "chosen"),
    [
        pytest.param("fd00::1 10.0.0.1", "0.0.0.0", "", "10.0.0.1", id="of the family that it listens for"),
        pytest.param("10.0.0.1", "::", "", "10.0.0.1", id="both families"),
        pytest.param("127.0.1.1 10.0.0.9", "0.0.0.0", "", "10.0.0.9", id="loopback last"),
        pytest.param("10.0.0.9 10.0.0.1", "0.0.0.0", "10.0.0.9", "10.0.0.1", id="its own before a stale one"),
        pytest.param("10.0.0.1 10.0.1.1", "10.0.1.1", "", "10.0.1.1", id="where it listens"),
        pytest.param("10.0.0.1 10.0.1.1", "0.0.0.0", "10.0.1.1", "10.0.1.1", id="answers in turn move nobody"),
    ],
)
def test_a_node_prefers_to_advertise_a_local_non_loopback_address(
    ips: str, bound: str, current: str, chosen: str
) -> None:
    assert choose_own(ips.split(), bound, current, lambda ip: ip.endswith("1")) == chosen


def test_an_ipv6_address_is_not_advertised_if_the_node_listens_only_on_ipv4() -> None:
    with pytest.raises(NotFound, match="no IPv4 address"):
        choose_own(["fd00::1"], "0.0.0.0")
