"""What a node counts against the history's limit, and which prefix it names if that is reached."""

from types import SimpleNamespace as Double

import pytest

from dkv.kv.deletions import CLEARED_ROWS_MAX
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions import names
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import Rule, Rules
from dkv.node.versions_watch import VersionsWatch, largest_prefix
from dkv.store.quota import Limit, Quota
from tests.dkv.kv.changes import apply, delete_prefix, put


def with_versions(*keys: str) -> KeyValue:
    machine = KeyValue()
    retentions = Retentions([Rules({key[0]: Rule(60_000) for key in keys})])
    apply(machine, *retentions.noted([put(key, str(place)) for place, key in enumerate(keys)], "ann", 1))
    return machine


@pytest.mark.parametrize(
    ("keys", "kept", "largest"),
    [
        ("a/1 c/1 c/2", "a/ c/", "c/"),
        ("a/1 c/1 s/1/x s/2/x z/1", "c/", "s/"),
        ("a:1 s:1/x s:2/x", "", "s:"),
        ("app/c/1 app/s/1 app/s/2", "app/c/", "app/s/"),
        ("config/1 counter1 counter2", "config/", "cou"),
        ("c c c c/1 d/1 d/2", "c/", "d/"),
        ("a/1 b/1 c/1 c/2 d/1", "c/", "c/"),
        ("", "", ""),
    ],
)
def test_the_largest_prefix_is_found_without_its_rule_and_never_covers_another_rule(keys, kept, largest):
    machines = [with_versions(*keys.split()[first::2]) for first in range(2)]
    assert largest_prefix(machines, kept.split()) == largest


@pytest.mark.plain
def test_a_purge_makes_room_before_its_versions_are_cleared_away():
    machine = with_versions(*(f"c/{number}" for number in range(2 * CLEARED_ROWS_MAX)))
    quota = Quota()
    quota.follow(0, Limit(1_000_000, "n1"))
    home = Double(quota=quota, kept=Double(retentions=Retentions()))
    watch = VersionsWatch(home, [Double(replica=Double(machine=machine))], Double(now=lambda: 0.0))
    watch.follow()
    assert quota.versions.refusal().message.endswith("dkv history purge c/ --prefix")
    assert quota.versions.is_full
    apply(machine, delete_prefix(names.under("c/")))
    watch.follow()
    assert (machine.versions_count, quota.versions.is_full) == (2 * CLEARED_ROWS_MAX, False)
