"""Blocks of ports, and that a port that is held stays usable for its node and for nobody else."""

import errno
import itertools
import socket
import subprocess
import sys
from contextlib import closing

import pytest
from dkv_harness.cluster.configuration import ports, roster
from dkv_harness.errors import Refused, UsageError

pytestmark = pytest.mark.slow


@pytest.fixture
def offset() -> int:
    """Of a block in which no cluster of people or of other tests is: all theirs are multiples of 100."""
    with closing(ports.take([1, 2, 3], 1037)) as held:
        pass
    return held.offset


@pytest.mark.parametrize(
    ("first", "unsafe", "expected"),
    [
        (0, range(0), [0, 100, 200]),
        (300, range(0), [300, 400, 500]),
        (4800, range(0), [4800, 0, 100]),
        (4703, range(0), [4703, 3, 103]),
        (0, range(150), [200, 300, 400]),  # what the kernel may give away is the last resort …
        (100, range(150), [100, 200, 300]),  # … but for what somebody asked for
        (0, range(5000), [0, 100, 200]),
    ],
)
def test_port_blocks_are_tried_in_the_expected_order_without_repetition(
    first: int, unsafe: range, expected: list[int]
) -> None:
    order = ports.offsets(first, lambda offset: offset not in unsafe)
    assert order[:3] == expected
    assert len(set(order)) == len(order) >= 48


@pytest.mark.parametrize("first", [-1, ports.OFFSET_MAX + 1, 5000])
def test_a_port_offset_outside_the_valid_range_is_refused(first: int) -> None:
    with pytest.raises(UsageError, match="from 0 to 4800"):
        ports.take([1], first)


@pytest.mark.parametrize(
    ("port_range", "reserved", "given", "kept"),
    [
        ("32768\t60999\n", "\n", {32768, 60999}, {32767, 61000}),
        ("1024 65535", "8080,30000-32767\n", {8081, 29999, 32768}, {8080, 30000, 32767}),
    ],
)
def test_ephemeral_ports_are_the_kernels_range_without_the_reserved_ports(
    port_range: str, reserved: str, given: set[int], kept: set[int]
) -> None:
    found = ports.ephemeral(port_range, reserved)
    assert given <= found
    assert not kept & found


def test_default_ports_lie_below_the_usual_ephemeral_range() -> None:
    blocks = range(0, ports.LOW_OFFSET_MAX + 1, ports.OFFSET_STEP)
    low = {port for offset in blocks for number in (1, roster.NODES_MAX) for port in ports.ports_of(number, offset)}
    assert max(low) < ports.USUAL_EPHEMERAL.start


def test_the_ports_of_all_nodes_and_blocks_are_distinct_and_in_range() -> None:
    """Of all nodes of all blocks."""
    numbers, blocks = range(1, roster.NODES_MAX + 1), range(0, ports.OFFSET_MAX + 1, ports.OFFSET_STEP)
    every = [port for place in itertools.product(numbers, blocks) for port in ports.ports_of(*place)]
    assert len(set(every)) == len(every)
    assert min(every) > 10_000
    assert max(every) < 65_536
    assert set(range(25_000, 30_000)).isdisjoint(every), "tests take free ports there"


def test_a_port_block_stays_reserved_until_the_last_process_holding_it_exits(offset: int) -> None:
    first = ports.take([1, 2], offset)
    assert first.offset == offset
    with closing(ports.take([1, 2], offset)) as second:
        assert second.offset != offset
    sleeper = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, pass_fds=first.descriptors)
    first.close()
    with closing(ports.take([1], offset)) as third:
        assert third.offset != offset, "the child holds it"
    sleeper.communicate(b"\n")
    with closing(ports.take([1], offset)) as fourth:
        assert fourth.offset == offset


def test_clusters_with_overlapping_port_blocks_never_share_a_nodes_ports(offset: int) -> None:
    with closing(ports.take([1, 2, 3], offset)), closing(ports.take([1], offset + 2)) as other:
        assert other.offset != offset + 2
    with closing(ports.take([1], offset)), closing(ports.take([1], offset + 2)) as beside:
        assert beside.offset == offset + 2


def test_an_existing_cluster_gets_its_previous_ports_unless_one_is_taken(offset: int) -> None:
    nodes = [ports.ports_of(number, offset) for number in (1, 2)]
    with closing(ports.keep(nodes, offset)), pytest.raises(ports.Taken):
        ports.keep(nodes[1:], offset)
    with socket.create_server((ports.HOST, nodes[1].raft)), pytest.raises(ports.Taken) as taken:
        ports.keep(nodes, offset)
    assert taken.value.port == nodes[1].raft
    ports.keep(nodes, offset).close()  # what was held on the way was let go


def test_taking_ports_is_refused_when_no_block_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "is_free", lambda _: False)
    with pytest.raises(Refused, match="no block of free ports"):
        ports.take([1])


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_a_port_in_use_is_not_free(kind: socket.SocketKind) -> None:
    with socket.socket(type=kind) as listener:
        listener.bind((ports.HOST, 0))
        if kind is socket.SOCK_STREAM:
            listener.listen(1)
        assert not ports.is_free(listener.getsockname()[1])


def test_a_reserved_port_allows_a_listener_but_cannot_be_bound_as_a_source_port(offset: int) -> None:
    port = ports.ports_of(1, offset).raft
    with closing(ports.take([1], offset)), socket.socket() as dialler, socket.socket() as node:
        with pytest.raises(OSError) as refused:
            dialler.bind((ports.HOST, port))
        assert refused.value.errno == errno.EADDRINUSE
        node.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        node.bind((ports.HOST, port))
        node.listen(1)
        assert ports.reserve(port) is None
