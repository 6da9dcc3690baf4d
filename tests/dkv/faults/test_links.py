"""The rules of one node's links, and what obeys them, under a virtual clock."""

import asyncio
import random

import pytest

from dkv.errors import BadRequest
from dkv.faults.links import HELD_OPEN_MAX, Course, Direction, LinkFaults, Sorter, name_in
from dkv.faults.pipe import STRAIGHT, Kind, Shape
from tests.harness.virtual_time import run


class Hand:
    """A clock that the test moves; the loop's timers do not follow it."""

    def __init__(self):
        self.time = 100.0

    def now(self):
        return self.time

    def until(self, due):
        return max(0.0, due - self.time)


class Grave:
    def __init__(self):
        self.aborted = False

    def abort(self):
        self.aborted = True


def links():
    return LinkFaults(random.Random(0), Hand())


def test_new_link_fault_rules_replace_all_previous_rules():
    faults = links()
    faults.set({"n2": {"send": {"cut": True}, "receive": {"delay_s": 0.5}}, "n3": {}})
    assert faults.status() == {"n2": {"send": {"cut": True}, "receive": {"delay_s": 0.5}}, "n3": {}}
    assert (faults.is_cut("n2"), faults.is_cut("n3"), faults.is_cut("n4")) == (True, False, False)
    faults.set({"n3": {"receive": {"cut": True}}})
    assert (faults.is_cut("n2"), faults.is_cut("n3")) == (False, True)
    faults.heal()
    assert faults.status() == {}


@pytest.mark.parametrize(
    ("document", "sentence"),
    [
        ({"n2": {"sent": {}}}, "unknown field `sent`"),
        ({"n2": {"send": {"cut": "yes"}}}, "Expected `bool`"),
        ({"n2": {"send": {"loss": 1.5}}}, "<= 1.0"),
        ({"n2": {"send": {"delay_s": -1}}}, ">= 0"),
        ({"n2": {"send": {"rate_bytes_s": 0}}}, ">= 1.0"),
        ({"n2.3f9a2c1b": {}}, "not a node name"),
        ({"n2": 5}, "Expected `object`"),
        ({"n2": {"send": {"messages": {"Vote": {"loss": 1}}}}}, "No message is called 'Vote'"),
    ],
)
def test_an_invalid_link_rule_is_refused_and_changes_nothing(document, sentence):
    faults = links()
    faults.set({"n2": {"send": {"cut": True}}})
    with pytest.raises(BadRequest, match=sentence):
        faults.set({"n4": {"send": {"cut": True}}, **document})
    assert faults.status() == {"n2": {"send": {"cut": True}}}


def test_a_fault_rule_for_an_unknown_message_type_is_refused():
    faults = LinkFaults(random.Random(0), Hand(), names=("Vote", "AppendReply"))
    rule = {"n2": {"send": {"delay_s": 0.5, "messages": {"Vote": {"duplicate": 1.0}}}}}
    faults.set(rule)
    with pytest.raises(BadRequest, match="No message is called 'vote'; there are Vote, AppendReply"):
        faults.set({"n2": {"receive": {"messages": {"vote": {}}}}})
    assert faults.status() == rule


@pytest.mark.parametrize(("identity", "name"), [("n1.3f9a2c1b", "n1"), ("n1", "n1"), ("a-b_c.0", "a-b_c")])
def test_the_node_name_is_extracted_from_a_full_node_identity(identity, name):
    assert name_in(identity) == name


@pytest.mark.asyncio
async def test_link_faults_apply_only_to_the_configured_peer_and_direction():
    faults = links()
    out, back = faults.shaper("n2", Direction.SEND), faults.shaper("n2", Direction.RECEIVE)
    notes = []
    out.put(lambda: notes.append("direct"), 1, Kind.MESSAGE)
    assert notes == ["direct"]
    faults.set({"n2": {"send": {"cut": True}}})
    out.put(lambda: notes.append("held"), 7, Kind.MESSAGE)
    back.put(lambda: notes.append("back"), 1, Kind.MESSAGE)
    assert notes == ["direct", "back"]
    assert (out.is_cut, back.is_cut, out.is_straight, out.waiting_bytes) == (True, False, False, 7)
    faults.heal()
    assert notes == ["direct", "back", "held"]
    assert faults.effects() == {"n2": {"send held": 1}}
    faults.close_shaper(out)
    faults.close_shaper(back)
    assert faults.effects() == {"n2": {"send held": 1}}, "what was done is remembered when the link is gone"


@pytest.mark.asyncio
async def test_a_delayed_message_is_delivered_when_the_delay_has_passed():
    faults = LinkFaults(random.Random(0))
    faults.set({"n2": {"send": {"delay_s": 0.02}}})
    shaper, came = faults.shaper("n2", Direction.SEND), asyncio.Event()
    shaper.put(came.set, 1, Kind.MESSAGE)
    assert not came.is_set()
    async with asyncio.timeout(30):
        await came.wait()
    shaper.put(came.clear, 1, Kind.MESSAGE)
    faults.close_shaper(shaper)
    assert shaper.waiting_bytes == 0


@pytest.mark.asyncio
async def test_a_request_to_a_peer_waits_until_both_directions_of_the_link_work():
    faults = links()
    await faults.passage("n2")
    faults.set({"n2": {"receive": {"cut": True}}})
    waiting = asyncio.ensure_future(faults.passage("n2"))
    await asyncio.sleep(0)
    faults.set({"n2": {"send": {"cut": True}}})
    await asyncio.sleep(0)
    assert not waiting.done()
    faults.set({"n3": {"send": {"cut": True}}})
    await waiting


def test_a_listener_is_not_notified_of_rule_changes_after_it_is_unregistered():
    faults = links()
    told = []

    def first():
        told.append("first")
        faults.unwatch(second)

    def second():
        told.append("second")

    faults.watch(first)
    faults.watch(second)
    faults.heal()
    assert told == ["first"]


def test_a_connection_abandoned_while_the_link_is_cut_is_closed_when_the_link_heals():
    faults = links()
    faults.set({"n2": {"send": {"cut": True}}, "n3": {"send": {"cut": True}}})
    two, three = Grave(), Grave()
    faults.close_when_healed("n2", two)
    faults.close_when_healed("n3", three)
    faults.set({"n3": {"send": {"cut": True}}})
    assert (two.aborted, three.aborted) == (True, False)
    graves = [Grave() for _ in range(HELD_OPEN_MAX)]
    for grave in graves:
        faults.close_when_healed("n3", grave)
    assert three.aborted, "the oldest makes room"
    faults.close()
    assert all(grave.aborted for grave in graves)
    late = Grave()
    faults.close_when_healed("n3", late)
    assert late.aborted


# Messages of one name are late, lost or doubled, and the others pass.


def sent(sorter, *names, now=0.0):
    for name in names:
        sorter.put(name, 10, now, Kind.MESSAGE, name)


def drained(sorter, now=0.0):
    """(time, thing) of all that comes out, without anybody changing the course."""
    out = []
    while (due := sorter.next_due()) != float("inf"):
        now = max(now, due)
        out += [(now, thing) for thing in sorter.take_due(now)]
    return out


@pytest.mark.parametrize(
    ("course", "comes"),
    [
        (Course(), [(0.0, "vote"), (0.0, "append"), (0.0, "ping")]),
        (Course(messages={"vote": Shape(delay_s=2.0)}), [(0.0, "append"), (0.0, "ping"), (2.0, "vote")]),
        (Course(messages={"vote": Shape(loss=1.0)}), [(0.0, "append"), (0.0, "ping")]),
        (Course(messages={"vote": Shape(duplicate=1.0)}), [(0.0, name) for name in ("vote", "vote", "append", "ping")]),
        (Course(messages={"vote": Shape(cut=True)}), [(0.0, "append"), (0.0, "ping")]),
        (Course(delay_s=1.0, messages={"vote": Shape(delay_s=2.0)}), [(1.0, "append"), (1.0, "ping"), (3.0, "vote")]),
        (Course(delay_s=1.0, messages={"other": Shape(loss=1.0)}), [(1.0, "vote"), (1.0, "append"), (1.0, "ping")]),
        (Course(loss=1.0, messages={"vote": STRAIGHT}), []),
    ],
)  # fmt: skip
def test_each_message_type_is_delivered_according_to_the_fault_rule_for_that_type(course, comes):
    sorter = Sorter(random.Random(0), course)
    assert sorter.is_straight == (course == Course())
    sent(sorter, "vote", "append", "ping")
    assert sorted(drained(sorter)) == sorted(comes)


def test_injected_faults_are_counted_separately_for_each_message_type_rule():
    sorter = Sorter(random.Random(0), Course(duplicate=1.0, messages={"vote": Shape(loss=1.0)}))
    sent(sorter, "vote", "append")
    assert sorter.effects == {"doubled": 1, "vote lost": 1}


def test_removing_the_fault_rule_for_one_message_type_releases_only_messages_of_that_type():
    sorter = Sorter(random.Random(0), Course(messages={"vote": Shape(cut=True), "append": Shape(delay_s=60.0)}))
    sent(sorter, "vote", "append", "ping")
    assert list(sorter.take_due(0.0)) == ["ping"]
    assert sorter.waiting_bytes == 20
    sorter.reshape(Course(messages={"append": Shape(delay_s=60.0)}), 5.0)
    assert list(sorter.take_due(5.0)) == ["vote"]
    sorter.reshape(Course(), 6.0)
    assert list(sorter.take_due(6.0)) == ["append"]
    assert sorter.is_straight
    assert sorter.waiting_bytes == 0


def test_a_cut_link_still_holds_a_message_after_the_rule_for_that_message_type_is_removed():
    sorter = Sorter(random.Random(0), Course(messages={"vote": Shape(cut=True)}))
    sent(sorter, "vote")
    sorter.reshape(Course(cut=True), 1.0)
    sent(sorter, "vote", now=2.0)
    assert list(sorter.take_due(3.0)) == []
    sorter.reshape(Course(), 4.0)
    assert list(sorter.take_due(4.0)) == ["vote", "vote"]


def test_held_messages_are_never_delivered_after_the_queue_is_cleared():
    sorter = Sorter(random.Random(0), Course(messages={"vote": Shape(cut=True)}))
    sent(sorter, "vote", "append")
    sorter.clear()
    sorter.reshape(Course(), 1.0)
    assert drained(sorter, 1.0) == []


@pytest.mark.parametrize(
    ("rule", "expected_s"), [({"rate_bytes_s": 1000}, 2), ({"rate_bytes_s": 10}, 5), ({"loss": 1}, 5), ({}, 0)]
)
def test_http_requests_share_the_bandwidth_of_a_throttled_link_until_it_is_healed(rule, expected_s):
    async def crossing_s():
        loop = asyncio.get_running_loop()
        faults = links()
        faults.set({"n2": {"send": rule}})
        loop.call_later(5, faults.heal)
        await asyncio.gather(
            faults.cross("n2", 1000), faults.cross("n2", 1000), faults.cross("n2", 1000, is_reply=True)
        )
        return loop.time()

    assert run(crossing_s()) == pytest.approx(expected_s, abs=0.25)
