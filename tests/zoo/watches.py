"""Mutants that tell watchers too little or too much."""

from math import inf

from dkv.api.events import EventStream
from dkv.watch import contact, sharded_feed
from dkv.watch.feed import Feed
from tests.zoo.mutant import Mutant, edit, put

FAULTS = "kill"
"""What makes watchers come back."""

BEFORE = "tuple(each._make((each.index - 1, 0)) if each is change.place else each for each in cursor)"

WATCHES = (
    Mutant(
        "forgetful-watch",
        "A watcher that comes back begins anew: it never hears of what changed while it was away.",
        (edit(Feed, "begin", ("self.places(token) if token else {}", "{}")),),
        faults=FAULTS,
        workload="watch",
    ),
    Mutant(
        "repeating-watch",
        "An event's token stands before it: a watcher that comes back hears of its last change again.",
        (edit(EventStream, "changes", ("self._token(cursor)", f"self._token({BEFORE})")),),
        faults=FAULTS,
        workload="watch",
    ),
    Mutant(
        "deaf-watch",
        "A node that is cut off keeps its streams open: its watchers hear of nothing until the network heals.",
        (
            put(contact, "CUT_OFF_BEATS", inf),
            put(sharded_feed, "CUT_OFF_BEATS", inf),
            put(Feed, "is_leaderless", False),
        ),
        faults="isolate-follower",
        workload="watch",
    ),
    Mutant(
        "tearing-watch",
        "Every event says that it ends its batch: a mirror shows half of a deploy.",
        (edit(EventStream, "changes", ("_event(change, more)", "_event(change, False)")),),
        faults=FAULTS,
        workload="watch",
    ),
)
