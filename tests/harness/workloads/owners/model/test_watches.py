"""Which streams of events tell an owner's changes."""

import pytest
from dkv_harness.workloads.owners.model.operations import Answer, Change, Command, DeletePrefix
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.model.watches import Mirror
from dkv_harness.workloads.owners.model.writes import judge_write

from tests.harness.workloads.owners.model.timelines import after, broken_by, extend, put

EVENTS = {
    "old": Change("set", "old", "1", 10),
    "old-expires": Change("expire", "old", None, 15),
    "a": Change("set", "a", "1", 20),
    "b": Change("set", "b", "1", 30),
    "b-expires": Change("expire", "b", None, 45),
    "a-expires": Change("expire", "a", None, 45),
    "prefix": Change("delete_prefix", "a", None, 50),
    "a-again": Change("set", "a", "2", 60),
}


def mirror_of_all_events(*, is_sharded: bool = False) -> Mirror:
    timeline = after(put("old", ttl_s=0.1), is_sharded=is_sharded)
    mirror = Mirror(timeline, "")
    extend(timeline, put("a", ttl_s=1), put("b", ttl_s=2), Command("renew", "b", ttl_s=60))
    judge_write(timeline, DeletePrefix("a"), Answer(deleted=0), 5, 5.5)
    extend(timeline, put("a", "2"))
    return mirror


def hear(mirror: Mirror, names: str) -> None:
    for name in names.split():
        mirror.hear(EVENTS[name], 9)


@pytest.mark.parametrize(
    ("names", "promise"),
    [
        ("a b prefix a-again", None),
        ("old-expires a b a-expires a-again", None),
        ("a b a-expires prefix a-again", None),
        ("old", Promise.WATCHES),
        ("a a", Promise.WATCHES),
        ("b a", Promise.WATCHES),
        ("b prefix a-again", Promise.WATCHES),
        ("a b a-again", Promise.WATCHES),
        ("a b prefix prefix", Promise.WATCHES),
        ("a b a-expires a-expires", Promise.WATCHES),
        ("a b b-expires", Promise.NOT_EARLY),
    ],
)
def test_a_watch_stream_is_judged_against_the_changes_that_were_written(names: str, promise: Promise | None) -> None:
    assert broken_by(hear, mirror_of_all_events(), names) is promise


def test_a_sharded_watch_needs_the_events_of_all_keys_but_no_order_between_keys() -> None:
    mirror = mirror_of_all_events(is_sharded=True)
    hear(mirror, "a prefix a-again")
    assert mirror.lacks(9) == str(EVENTS["b"])
    hear(mirror, "b")
    assert mirror.lacks(9) == ""


def test_a_watch_on_one_key_must_receive_a_prefix_deletion_that_covers_the_key() -> None:
    timeline = after(put("ab"))
    mirror = Mirror(timeline, "ab", is_key=True)
    judge_write(extend(timeline, put("abc")), DeletePrefix("a"), Answer(deleted=2), 5, 6)
    assert mirror.lacks(9) == "that 'ab' is gone"
    hear(mirror, "prefix")
    assert mirror.lacks(9) == ""


@pytest.mark.parametrize(("revision", "promise"), [(25, Promise.WATCHES), (15, Promise.NOT_EARLY)])
def test_a_watch_that_delivers_an_expiry_but_skips_the_preceding_set_is_a_violation(
    revision: int, promise: Promise
) -> None:
    timeline = after(put("a"))
    mirror = Mirror(timeline, "")
    extend(timeline, put("a", "2", ttl_s=1))
    assert broken_by(mirror.hear, Change("expire", "a", None, revision), 9) is promise
