"""The connections of a port share OpenSSL's buffers, and none ever gets or loses a byte by another. No sockets."""

import asyncio
import random
import ssl
from contextlib import suppress

import pytest

from dkv.runtime import tls
from tests.pki import Pki
from tests.tiers import scaled

pytestmark = pytest.mark.asyncio
SIZES = (1, 100, tls.SHORT_BYTES - 1, tls.SHORT_BYTES, tls.SHORT_BYTES + 1, 2 * tls.SHORT_BYTES, tls.RECORD_BYTES + 1)


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport, self.heard, self.has_ended = transport, b"", False

    def data_received(self, data):
        assert not self.transport.is_closing(), "data for a connection that was closed"
        if data == b"raise":
            raise ValueError("as asked")
        self.heard += data
        self.transport.write(data)

    def eof_received(self):
        self.has_ended = True


class Visitor:
    """A client, and the socket's transport of its connection."""

    def __init__(self, context, trusting, pacer):
        self._incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = trusting.wrap_bio(self._incoming, self.outgoing, server_hostname="127.0.0.1")
        self.write, self.is_closed, self.refusals, self.echo = self._incoming.write, False, [], Echo()
        self.layer = tls.TlsLayer(self.echo, context, on_refusal=lambda _, why: self.refusals.append(why), pacer=pacer)
        self.layer.connection_made(self)

    def get_extra_info(self, name, default=None):
        return default

    def is_closing(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    abort = close

    def pause_reading(self):
        pass

    resume_reading = pause_reading

    def pass_on(self, count=-1, behind=b""):
        if data := self.outgoing.read(count) + behind:
            self.layer.data_received(data)

    def send(self, data):
        self.tls.write(data)
        self.pass_on()

    def answers(self):
        found = b""
        with suppress(ssl.SSLWantReadError):
            while part := self.tls.read(tls.RECORD_BYTES):
                found += part
        return found


async def passes():
    for _ in range(3):
        await asyncio.sleep(0)


@pytest.fixture
def visit(tmp_path, monkeypatch):
    monkeypatch.setattr(tls.time, "thread_time", float)  # So the steps of a pass do not depend on the machine.
    pki, pacer = Pki(tmp_path), tls.Pacer()
    contexts = pki.of("n1").contexts.serving, pki.trusting()

    async def visit(count):
        """The last word of each handshake is still with its client."""
        visitors = [Visitor(*contexts, pacer) for _ in range(count)]
        for visitor in visitors:
            with suppress(ssl.SSLWantReadError):
                visitor.tls.do_handshake()
            visitor.pass_on()
        await passes()
        for visitor in visitors:
            visitor.tls.do_handshake()
        return visitors

    return visit


@pytest.mark.parametrize("seed", range(scaled(10)))
async def test_each_tls_connection_gets_its_own_bytes_however_records_are_split_and_mixed(visit, seed):
    rng, visitors = random.Random(seed), await visit(5)
    sent = dict.fromkeys(visitors, b"")
    for _ in range(300):
        visitor = rng.choice(visitors)
        if rng.random() < 0.3:
            data = rng.randbytes(rng.choice(SIZES))
            sent[visitor] += data
            visitor.tls.write(data)
        visitor.pass_on(rng.choice((1, 5, 30, tls.SHORT_BYTES, max(visitor.outgoing.pending - 1, 1), -1)))
        if rng.random() < 0.3:
            await asyncio.sleep(0)
    for visitor in visitors:
        visitor.pass_on()
    await passes()
    assert all(visitor.answers() == sent[visitor] for visitor in visitors)


@pytest.mark.parametrize("size", SIZES)
async def test_a_tls_record_whose_last_byte_arrives_separately_is_delivered_complete(visit, size):
    (visitor,) = await visit(1)
    visitor.tls.write(b"x" * size)
    for count in (visitor.outgoing.pending - 1, 1):
        visitor.pass_on(count)
        await passes()
    assert visitor.answers() == b"x" * size


def garbage(visitor):
    visitor.pass_on(behind=b"\x17\x03\x03\x00\x20" + bytes(100))


def bytes_behind_its_end(visitor):
    with suppress(ssl.SSLWantReadError):
        visitor.tls.unwrap()
    visitor.pass_on(behind=bytes(100))


def closed_before_its_turn(visitor):
    visitor.send(b"late")
    visitor.layer.close()


def protocol_raises(visitor):
    visitor.send(b"raise")


@pytest.mark.parametrize("mishap", [garbage, bytes_behind_its_end, closed_before_its_turn, protocol_raises])
async def test_a_failure_of_one_tls_connection_does_not_affect_the_others(visit, mishap):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(str(context["exception"])))
    before, victim, after = visitors = await visit(3)
    for visitor in visitors:
        visitor.pass_on()
    await passes()
    for visitor in visitors:
        visitor.answers()  # These are the session tickets.
    before.send(b"before")
    mishap(victim)
    after.send(b"after")
    await passes()
    assert (before.answers(), after.answers()) == (b"before", b"after")
    assert (victim.is_closed, victim.echo.heard, len(victim.refusals)) == (True, b"", mishap is garbage)
    assert errors == ["as asked"] * (mishap is protocol_raises)


async def test_data_received_before_eof_is_delivered_before_the_eof(visit):
    (visitor,) = await visit(1)
    visitor.pass_on()
    await passes()
    visitor.send(b"last")
    visitor.layer.eof_received()
    assert (visitor.echo.heard, visitor.echo.has_ended) == (b"last", True)
    await passes()
    assert visitor.answers() == b"last"


@pytest.mark.slow
async def test_decrypted_data_is_delivered_as_soon_as_the_maximum_number_of_connections_was_read(visit):
    visitors = await visit(5)
    for _ in range(tls.READERS_MAX // 5):
        visitors += await visit(5)
    for visitor in visitors:
        visitor.pass_on()
        await passes()
    for visitor in visitors:
        visitor.send(b"hello")
    assert sum(visitor.answers() == b"hello" for visitor in visitors) == tls.READERS_MAX
    await passes()
    assert {visitor.answers() for visitor in visitors[tls.READERS_MAX :]} == {b"hello"}


@pytest.mark.plain
async def test_an_answered_handshake_is_finished_before_further_hellos_are_answered(visit, monkeypatch):
    monkeypatch.setattr(tls, "STEPS_PER_PASS", 1)
    (answered,) = await visit(1)
    newcomers = [Visitor(answered.layer._tls.context, answered.tls.context, answered.layer._pacer) for _ in range(9)]
    for visitor in newcomers:
        with suppress(ssl.SSLWantReadError):
            visitor.tls.do_handshake()
        visitor.pass_on()
    answered.send(b"first")
    await passes()
    assert answered.answers() == b"first"
    with pytest.raises(ssl.SSLWantReadError):
        newcomers[-1].tls.do_handshake()
