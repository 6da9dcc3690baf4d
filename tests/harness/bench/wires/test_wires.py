"""Each wire tells every answer once, with the time of its own request, however the bytes are cut."""

import struct
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from dkv_harness.bench.wires import grpc
from dkv_harness.bench.wires.grpc import EtcdGrpcDialect, GrpcWire, frame
from dkv_harness.bench.wires.http1 import Http1Wire
from dkv_harness.bench.wires.nats import NatsDialect, NatsWire
from dkv_harness.bench.wires.wire import FAILED, Wire
from dkv_harness.bench.wires.zookeeper import ZooKeeperDialect, ZooKeeperWire
from dkv_harness.generators.dialects import Request
from hypothesis import given
from hypothesis import strategies as st

ADDRESS = "h:1"
ETCD = EtcdGrpcDialect()


def http_answer(number: int, is_good: bool) -> bytes:
    return b"HTTP/1.1 %d X\r\nContent-Length: 2\r\n\r\n{}" % (200 if is_good else 307)


def nats_answer(number: int, is_good: bool) -> bytes:
    body = b'{"stream":"s","seq":1}' if is_good else b'{"error":{"code":503},"stream":"s","seq":0}'
    return b"INFO {}\r\nMSG _INBOX.7 1 %d\r\n%b\r\n" % (len(body), body)


def grpc_answer(number: int, is_good: bool) -> bytes:
    stream = 2 * number + 1
    reply = frame(grpc.HEADERS, 4, stream, b"\x88") + frame(grpc.DATA, 0, stream, bytes(5)) if is_good else b""
    return reply + frame(grpc.HEADERS, 5, stream, b"\xbe") + frame(grpc.RESET, 0, stream, bytes(4))


def zookeeper_answer(number: int, is_good: bool) -> bytes:
    """To a sync and a read, of which the first fails, if any."""
    session = b"" if number else struct.pack(">i", 36) + bytes(36)
    return session + struct.pack(">iiqi", 16, 1, 5, 0 if is_good else -4) + struct.pack(">iiqi", 16, 1, 5, 0)


WIRES = [
    (Http1Wire, Request("/", b"{}"), http_answer),
    (NatsWire, NatsDialect("s").set("k", "v"), nats_answer),
    (GrpcWire, ETCD.set("k", "v"), grpc_answer),
    (ZooKeeperWire, ZooKeeperDialect().get("k", "linearizable"), zookeeper_answer),
]


def sent(wire: Wire[Any], *requests: Request, now_ns: int = 0) -> bytes:
    return wire.send([wire.prepare(request, ADDRESS) for request in requests], now_ns)


@pytest.mark.parametrize(("kind", "asked", "answer"), WIRES, ids=[row[0].__name__ for row in WIRES])
@given(outcomes=st.lists(st.booleans(), max_size=12), cuts=st.lists(st.integers(1, 60), max_size=20))
@pytest.mark.slow
def test_each_reply_is_matched_to_its_request_however_the_bytes_are_split(
    kind: type[Wire[Any]], asked: Request, answer: Callable[[int, bool], bytes], outcomes: list[bool], cuts: list[int]
) -> None:
    wire, found = kind(ADDRESS, 7), list[int]()
    for number in range(len(outcomes)):
        sent(wire, asked, now_ns=100 + number)
    data = b"".join(answer(*outcome) for outcome in enumerate(outcomes))
    for cut in [*cuts, len(data)]:
        found += wire.feed(data[:cut])
        data = data[cut:]
    assert found == [100 + number if is_good else FAILED for number, is_good in enumerate(outcomes)]
    assert kind is ZooKeeperWire or wire.replies == sum(outcomes)


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Http1Wire, b"INFO {}\r\n"),
        (Http1Wire, http_answer(0, True)),
        (NatsWire, b"-ERR 'Maximum Payload Violation'\r\n"),
        (GrpcWire, frame(grpc.GOAWAY, 0, 0, bytes(8))),
        (ZooKeeperWire, zookeeper_answer(0, True)),
    ],
)
def test_a_shutdown_notice_or_unexpected_data_from_the_server_raises_value_error(
    kind: type[Wire[Any]], data: bytes
) -> None:
    with pytest.raises(ValueError):
        kind(ADDRESS, 7).feed(data)


def test_the_nats_client_sends_connect_once_and_answers_pings() -> None:
    wire, request = NatsWire(ADDRESS, 7), NatsDialect("s").set("k", "vv")
    assert sent(wire, request) == b'CONNECT {"verbose":false}\r\nSUB _INBOX.7 1\r\nPUB s.k _INBOX.7 2\r\nvv\r\n'
    assert wire.feed(b"PING\r\n") == []
    assert (sent(wire), sent(wire)) == (b"PONG\r\n", b"")


def frames(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    data = data.removeprefix(grpc.PREFACE)
    while data:
        size_bytes = int.from_bytes(data[:3])
        yield data[3], data[4], int.from_bytes(data[5:9]), data[9 : 9 + size_bytes]
        data = data[9 + size_bytes :]


def decoded(block: bytes, table: list[tuple[str, str]]) -> dict[str, str]:
    """HPACK, as far as indexed fields and new literal ones go."""
    fields = []
    while block:
        if block[0] & 0x80:
            index, block = block[0] & 0x7F, block[1:]
            fields.append({3: (":method", "POST"), 6: (":scheme", "http")}.get(index) or table[index - 62])
        else:
            name, block = block[2 : 2 + block[1]], block[2 + block[1] :]
            value, block = block[1 : 1 + block[0]], block[1 + block[0] :]
            fields.append((name.decode(), value.decode()))
            table.insert(0, fields[-1])
    return dict(fields)


@given(st.lists(st.sampled_from(["/a", "/b", "/c"]), max_size=12))
def test_grpc_headers_decode_correctly_while_the_hpack_table_grows(paths: list[str]) -> None:
    data, table = sent(GrpcWire(ADDRESS, 7), *(Request(path, b"") for path in paths)), list[tuple[str, str]]()
    blocks = [payload for kind, _, _, payload in frames(data) if kind == grpc.HEADERS]
    common = {":method": "POST", ":scheme": "http", ":authority": ADDRESS, "content-type": "application/grpc"}
    assert [decoded(block, table) for block in blocks] == [{**common, ":path": one, "te": "trailers"} for one in paths]
    assert sum(len(block) > 6 for block in blocks) == len(set(paths))


def test_grpc_replies_arriving_out_of_order_are_matched_to_their_requests() -> None:
    wire = GrpcWire(ADDRESS, 7)
    for now_ns in (10, 20):
        sent(wire, ETCD.set("k", "v"), now_ns=now_ns)
    assert wire.feed(grpc_answer(1, True) + frame(grpc.PING, 0, 0, b"12345678") + grpc_answer(0, True)) == [20, 10]
    assert list(frames(sent(wire))) == [(grpc.PING, grpc.ACK, 0, b"12345678")]


@given(
    st.lists(st.sampled_from([0, 20, 16_379, 16_380, 40_000, 65_536, 140_000]), max_size=5), st.integers(9_000, 99_000)
)
def test_grpc_sends_complete_messages_within_its_flow_control_windows(sizes: list[int], granted: int) -> None:
    wire, streams = GrpcWire(ADDRESS, 7), range(1, 2 * len(sizes), 2)
    windows, received, ended = dict.fromkeys([0, *streams], 65_535), dict.fromkeys(streams, 0), []
    data = sent(wire, *(Request("/a", bytes(size)) for size in sizes))
    for _ in range(sum(sizes) // granted + 2):
        for _, flags, stream, payload in (each for each in frames(data) if each[0] == grpc.DATA):
            windows[0], windows[stream] = windows[0] - len(payload), windows[stream] - len(payload)
            assert len(payload) <= 16_384
            assert min(windows.values()) >= 0
            received[stream] += len(payload)
            ended += [stream] * flags
        windows = {stream: window + granted for stream, window in windows.items()}
        wire.feed(b"".join(frame(grpc.WINDOW_UPDATE, 0, stream, granted.to_bytes(4)) for stream in windows))
        data = sent(wire)
    assert list(received.values()) == [size + 5 for size in sizes]
    assert sorted(ended) == list(streams)


@pytest.mark.parametrize(
    ("asked", "message"),
    [
        (ETCD.set("k", "v"), "0a016b 120176"),
        (ETCD.get("k", "linearizable"), "0a016b"),
        (ETCD.get("k", "none"), "0a016b 3801"),
        (ETCD.scan("k", 300), "0a026b00 120100 18ac02"),
        (ETCD.batch([("k", "v")]), "1208 1206 0a016b120176"),
        (ETCD.txn([("k", "v")]), "0a07 0801 1a016b 2000 1208 1206 0a016b120176"),
    ],
)
def test_etcd_grpc_requests_have_the_expected_protobuf_bytes(asked: Request, message: str) -> None:
    assert asked.body == bytes.fromhex(message)
