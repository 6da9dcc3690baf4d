"""What was seen before: user events and queries by their Lamport times, and queries of ours that collect answers."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.gossip.memberlist.profiles import LAN, LOCAL
from dkv.gossip.serf import user_events
from dkv.gossip.serf.events import QueryAcked, QueryAnswered, QueryKey
from dkv.gossip.serf.lamport import LamportClock
from dkv.gossip.serf.queries import (
    OPEN_MAX,
    PENDING_MAX,
    QUERIES_PER_TIME_MAX,
    OpenQueries,
    Pending,
    PendingQueries,
    QueryRing,
    Question,
    ResponseRefused,
    TooManyQueries,
    default_timeout_s,
    is_for,
    query_of,
)
from dkv.gossip.serf.user_events import EVENT_ACCEPTED_BYTES_MAX, SLOTS, EventRing, check_size
from dkv.gossip.wire.limits import TooLarge
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.serf_messages import (
    RESPONSE_ACK,
    Filter,
    NodeFilter,
    QueryFlag,
    QueryResponse,
    TagFilter,
    UnknownFilter,
    UserEvent,
    decode,
    encode,
)

HERE = Address("10.0.0.1", 7946)


def event(ltime: int, name: str = "deploy", payload: bytes = b"") -> UserEvent:
    return UserEvent(ltime=ltime, name=name, payload=payload)


def ring_at(time: int) -> EventRing:
    clock = LamportClock()
    clock.witness(time - 1)
    return EventRing(clock)


@pytest.mark.parametrize(("ltime", "taken"), [(1488, False), (1489, True), (2000, True), (3000, True)])
def test_user_events_are_accepted_within_the_same_range_of_lamport_times_as_in_serf(ltime: int, taken: bool) -> None:
    assert ring_at(2001).take(event(ltime)) is taken


def test_a_duplicate_user_event_is_dropped() -> None:
    ring = ring_at(1)
    assert ring.take(event(4))
    assert not ring.take(event(4))
    assert ring.take(event(4, payload=b"other"))
    assert ring.take(event(4, name="other"))
    assert ring.take(event(5))
    assert [(past.ltime, len(past.events)) for past in ring.told()] == [(4, 3), (5, 1)]


def test_user_events_older_than_the_configured_minimum_time_are_dropped() -> None:
    ring = ring_at(1)
    ring.skip_before(10)
    ring.skip_before(5)
    assert not ring.take(event(9))
    assert ring.take(event(10))


def test_a_flood_of_user_events_uses_bounded_memory_and_no_event_is_delivered_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(user_events, "RING_BYTES_MAX", 4000)
    ring, flood = ring_at(1), [event(1 + number % 40, f"e{number}", bytes(100)) for number in range(200)]
    delivered = [each for _ in range(3) for each in flood if ring.take(each)]
    assert len(delivered) == len(set(delivered))
    assert sum(len(each.payload) for past in ring.told() for each in past.events) <= 4000
    assert not ring_at(1).take(event(1, payload=bytes(EVENT_ACCEPTED_BYTES_MAX)))


@settings(derandomize=True, deadline=None)
@given(st.lists(st.integers(0, 2 * SLOTS), max_size=60))
def test_each_user_event_is_delivered_once_and_only_recent_events_are_remembered(ltimes: list[int]) -> None:
    ring = ring_at(1)
    delivered = [ltime for ltime in ltimes if ring.take(event(ltime))]
    assert len(delivered) == len(set(delivered))
    clock = max([*ltimes, 0]) + 1
    assert all(past.ltime >= clock - SLOTS - 1 for past in ring.told())


def test_an_outgoing_user_event_is_size_checked_before_and_after_encoding() -> None:
    check_size(event(1, "x", bytes(400)))
    with pytest.raises(TooLarge, match="configured limit of 512 bytes before encoding"):
        check_size(event(1, "x", bytes(512)))
    with pytest.raises(TooLarge, match="after encoding"):
        check_size(event(1, "x", bytes(500)))


def test_duplicate_outdated_and_excess_incoming_queries_are_dropped() -> None:
    ring = QueryRing(clock := LamportClock())
    assert ring.take(QueryKey(7, 1))
    assert not ring.take(QueryKey(7, 1))
    assert ring.take(QueryKey(7, 2))
    assert ring.take(QueryKey(8, 1))
    assert clock.time == 9
    for number in range(2 * QUERIES_PER_TIME_MAX):
        ring.take(QueryKey(9, number))
    assert not ring.take(QueryKey(9, 2 * QUERIES_PER_TIME_MAX))
    clock.witness(2000)
    assert not ring.take(QueryKey(2001 - SLOTS - 1, 1))
    assert ring.take(QueryKey(2001 - SLOTS, 1))


@pytest.mark.parametrize(
    ("filters", "passes"),
    [
        ([], True),
        ([NodeFilter(("a", "b"))], True),
        ([NodeFilter(("b",))], False),
        ([TagFilter("role", "^w")], True),
        ([TagFilter("role", "^b")], False),
        ([TagFilter("missing", "")], True),
        ([TagFilter("missing", ".")], False),
        ([NodeFilter(("a",)), TagFilter("role", "db")], False),
        ([TagFilter("role", "(")], False),
        ([TagFilter("role", "(.*.*){200}")], False),
        ([UnknownFilter(b"\x09")], False),
        ([TagFilter("role", "(x?){20}")] * 30, False),
    ],
)
def test_query_filters_match_by_node_name_and_tags(filters: list[Filter], passes: bool) -> None:
    assert is_for(filters, "a", {"role": "web"}) is passes


def pending(number: int = 1, deadline: float = 10.0) -> Pending:
    return Pending(key=QueryKey(1, number), address=HERE, source_node="b", relay_factor=0, deadline=deadline)


def test_a_member_can_respond_to_a_query_only_once_and_within_the_size_and_time_limits() -> None:
    waiting = PendingQueries()
    waiting.add(pending())
    with pytest.raises(ResponseRefused, match="response exceeds limit of 1024 bytes"):
        waiting.settle(QueryKey(1, 1), "a", bytes(1024), 1.0)
    with pytest.raises(ResponseRefused, match="past the deadline"):
        waiting.settle(QueryKey(1, 1), "a", b"", 10.1)
    asked, answer = waiting.settle(QueryKey(1, 1), "a", b"x", 10.0)
    assert (asked.address, answer) == (HERE, QueryResponse(ltime=1, id=1, from_node="a", payload=b"x"))
    with pytest.raises(ResponseRefused, match="already sent"):
        waiting.settle(QueryKey(1, 1), "a", b"x", 1.0)


def test_pending_queries_are_limited_in_number_and_expire() -> None:
    waiting = PendingQueries()
    for number in range(PENDING_MAX + 5):
        waiting.add(pending(number, deadline=float(number)))
    assert len(waiting) == PENDING_MAX
    waiting.expire(105.0)
    assert len(waiting) == PENDING_MAX - 100


@pytest.mark.parametrize(
    ("profile", "members", "timeout_s"), [(LAN, 3, 3.2), (LAN, 9, 3.2), (LAN, 10, 6.4), (LOCAL, 9, 1.6)]
)
def test_the_default_query_timeout_depends_on_the_network_profile_and_the_member_count(
    profile, members: int, timeout_s: float
) -> None:
    assert default_timeout_s(profile, members) == pytest.approx(timeout_s)


def test_a_query_message_is_built_from_the_request_and_refused_if_too_large() -> None:
    question = Question(name="load", payload=b"pp", wants_acks=True, filters=(NodeFilter(("a",)),), relay_factor=2)
    query = query_of(question, QueryKey(3, 4), HERE, "us", 1.5)
    assert (query.flags, query.timeout_ns, query.source_node) == (QueryFlag.ACK, 1_500_000_000, "us")
    assert decode(encode(query)) == query
    with pytest.raises(TooLarge, match="query exceeds limit of 1024 bytes"):
        query_of(Question(name="x", payload=bytes(1024)), QueryKey(3, 4), HERE, "us", 1.0)


def test_a_query_collects_one_response_per_member_until_the_deadline() -> None:
    asked, key = OpenQueries(), QueryKey(3, 4)
    asked.open(key, 5.0)

    def response(node: str, flags: int = 0, id: int = 4) -> QueryResponse:
        payload = None if flags else b"x"
        return QueryResponse(ltime=3, id=id, from_node=node, flags=flags, payload=payload)

    assert asked.take(response("a", RESPONSE_ACK)) == QueryAcked(key, "a")
    assert asked.take(response("a")) == QueryAnswered(key, "a", b"x")
    assert asked.take(response("a")) is None
    assert asked.take(response("a", RESPONSE_ACK)) is None
    assert asked.take(response("b")) == QueryAnswered(key, "b", b"x")
    assert asked.take(response("b", id=5)) is None
    assert asked.next_deadline() == 5.0
    assert list(asked.close_due(4.9)) == []
    assert list(asked.close_due(5.0)) == [key]
    assert asked.take(response("c")) is None
    assert asked.next_deadline() is None


def test_opening_more_queries_than_the_limit_raises_too_many_queries() -> None:
    asked = OpenQueries()
    for number in range(OPEN_MAX):
        asked.open(QueryKey(1, number), 5.0)
    with pytest.raises(TooManyQueries):
        asked.open(QueryKey(1, OPEN_MAX), 5.0)
