"""Mutual TLS under the links between nodes."""

import asyncio
from unittest.mock import Mock

import pytest

from dkv.net.door import bind
from dkv.net.options import Options
from dkv.net.strangers import callers, prove
from tests.pki import Pki

pytestmark = pytest.mark.asyncio
N1, N2 = "n1.00000001", "n2.00000002"


@pytest.fixture
def pki(tmp_path):
    return Pki(tmp_path)


async def test_frames_arrive_over_tls_and_a_closed_peer_is_reported_down(net, pki):
    one, other = await net.node(N1, tls=pki.of("n1")), await net.node(N2, tls=pki.of("n2"))
    net.introduce(one, other)
    await net.all_up(one, other)
    large = bytes(range(256)) * 12_000
    one.peers.send(N2, [(1, large), (1, b"end")])
    await net.until(lambda: other.bodies_from(N1) == [large, b"end"])
    await other.peers.close()
    await net.until(lambda: {("down", N2, True), ("inbound lost", N2)} <= {*one.events})


@pytest.mark.parametrize("bad_side_dials", [True, False])
@pytest.mark.parametrize(
    ("how", "found", "told"),
    [
        ("expired", "has expired by this machine's clock", "says that our certificate has expired"),
        ("a day ahead", "not valid yet by this machine's clock", "not valid yet by its clock"),
        ("another authority's", "not signed by a trusted CA", "does not trust the CA"),
        ("another node's", "and not for n2", "WRONG_NAME"),
    ],
)
@pytest.mark.slow
async def test_both_sides_log_why_a_certificate_is_refused(net, pki, caplog, how, found, told, bad_side_dials):
    good, bad = await net.node(N1, tls=pki.of("n1")), await net.node(N2, tls=pki.spoiled("n2", how))
    dialler, acceptor = (bad, good) if bad_side_dials else (good, bad)
    dialler.peers.set_addresses({acceptor.me: acceptor.peers.address})
    await net.until(lambda: found in caplog.text and told in caplog.text)
    assert good.events == bad.events == []


async def test_a_tls_node_and_a_node_without_a_certificate_do_not_link_and_log_why(net, pki, caplog):
    one, other = await net.node(N1, tls=pki.of("n1")), await net.node(N2)
    net.introduce(one, other)
    await net.until(lambda: "speaks no TLS" in caplog.text and "this node has no certificate" in caplog.text)
    assert one.events == other.events == []


async def test_a_tls_dialler_that_shows_no_client_certificate_is_refused(net, pki, caplog):
    anonymous = pki.of("n2")
    anonymous.contexts = anonymous.contexts._replace(dialling=pki.trusting())
    anonymous.contexts.dialling.check_hostname = False
    one, other = await net.node(N1, tls=pki.of("n1")), await net.node(N2, tls=anonymous)
    other.peers.set_addresses({N1: one.peers.address})
    await net.until(lambda: "showed no certificate" in caplog.text)
    assert other.events == []


async def test_a_tls_node_links_with_a_non_tls_peer_when_plain_peers_is_set(net, pki):
    tls = pki.of("n1", plain_peers=True)
    one, other = await net.node(N1, tls=tls), await net.node(N2)
    net.introduce(one, other)
    await net.all_up(one, other)
    await prove(other.peers.address, "c1", b"secret", "n1.0000000f", N2, tls=tls)


async def test_replacing_the_trusted_ca_closes_links_authenticated_by_the_old_ca(net, pki, caplog):
    tls = pki.of("n1")
    one = await net.node(N1, tls=tls, options=Options(ping_interval_s=0.05, silent_pings_max=1000))
    other = await net.node(N2, tls=pki.of("n2"))
    net.introduce(one, other)
    await net.all_up(one, other)
    Pki(pki.directory).issue("n1")
    tls.load()
    await net.until(lambda: "trusted CA" in caplog.text and not one.peers.is_up(N2) and not other.peers.is_up(N1))


async def test_a_new_node_without_data_identifies_and_verifies_connecting_peers_over_tls(net, pki):
    member, tls = await net.node(N2, tls=pki.of("n2")), pki.of("n1")
    with bind("127.0.0.1", 0) as listener:
        listener.listen()
        member.peers.set_addresses({N1: f"127.0.0.1:{listener.getsockname()[1]}"})
        async with asyncio.timeout(30):
            while not (heard := await callers(listener, "n1.0000000f", tls)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        member.peers.set_addresses({})
    assert heard == {N2: "c1"}
    await prove(member.peers.address, "c1", b"secret", N1, N2, tls=tls)
    with pytest.raises(OSError, match="expired"):
        await prove(member.peers.address, "c1", b"secret", N1, N2, tls=pki.spoiled("n1", "expired"))


@pytest.mark.plain
async def test_the_receiver_is_notified_of_an_arriving_frame_before_the_first_tls_record_is_complete(
    net, pki, monkeypatch
):
    one, other = await net.node(N1, tls=pki.of("n1")), await net.node(N2, tls=pki.of("n2"))
    heads = []
    other.peers.on_arriving = lambda *head: (heads.append(head), net.changed.set())
    net.introduce(one, other)
    await net.all_up(one, other)
    layer = one.peers._senders[N2].link._transport
    raw, records = layer._raw, bytearray()
    held = Mock(wraps=raw, write=records.extend)
    monkeypatch.setattr(layer, "_raw", held)
    one.peers.send(N2, [(7, b"ab" * 50_000)])
    for count in (1, 2, 3):
        raw.write(records[1400 * (count - 1) : 1400 * count])
        await net.until(lambda count=count: heads == [(N1, 7, b"ab")] * count)
    monkeypatch.undo()
