"""What a node tells of its ports, and how it waits for its own name."""

import asyncio
from pathlib import Path

import pytest

from dkv.config import load
from dkv.errors import StartupError
from dkv.node import listeners
from dkv.runtime.files import OS_FILES
from tests.dkv.resolver import resolve_by

NOT_OURS = "192.0.2.1"


async def listen(directory: Path, **settings: str) -> tuple[listeners.Listeners, str]:
    """Also returns the host on which HTTP would be served."""
    served: list[str] = []

    async def serve(host: str, port: int) -> int:
        served.append(host)
        return 80

    flags = {"id": "n1", "data_dir": directory, "gossip": "127.0.0.1:0", "raft": "127.0.0.1:0", **settings}
    found = await listeners.listen(load(flags, {}), serve, None, OS_FILES)
    found.raft_socket.close()
    found.gossip_sockets.close()
    return found, served[0]


@pytest.mark.asyncio
async def test_host_names_are_advertised_unresolved_except_for_the_gossip_address(tmp_path: Path) -> None:
    resolve_by({"db1": [NOT_OURS]})
    found, served = await listen(tmp_path, advertise="db1", advertise_raft="front:7")
    assert (served, found.rest, found.raft) == ("127.0.0.1", ("db1", 80), ("front", 7))
    assert found.gossip == (NOT_OURS, found.gossip_sockets.address.port)


@pytest.mark.parametrize("at_first", [[], [NOT_OURS]], ids=["unknown", "stale"])
@pytest.mark.asyncio
@pytest.mark.slow
async def test_startup_waits_until_the_configured_host_name_resolves_to_a_local_address(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, at_first: list[str]
) -> None:
    resolve_by(names := {"db1": at_first})
    starting = asyncio.ensure_future(listen(tmp_path, rest="db1:80"))
    while "waiting for it" not in caplog.text:
        assert not starting.done()
        await asyncio.sleep(0)
    names["db1"] = [NOT_OURS, "127.0.0.1"]
    found, served = await starting
    assert (served, found.rest) == ("127.0.0.1", ("db1", 80))


@pytest.mark.asyncio
async def test_startup_fails_if_the_advertised_host_name_never_resolves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "NAME_TIMEOUT_S", 0.0)
    resolve_by({})
    with pytest.raises(StartupError, match=r"the advertised name db1: no such host .* correct the name"):
        await listen(tmp_path, advertise="db1")
