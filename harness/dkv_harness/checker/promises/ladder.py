"""The promises (consistency models) that can be checked, and which of them implies which."""

from enum import StrEnum

from dkv_harness.history.records import declare_check


class Promise(StrEnum):
    """A consistency model. Each is listed before all the weaker ones that it implies."""

    LINEARIZABLE = "linearizable"
    SEQUENTIAL = declare_check(
        "sequential", "one order of all operations explains every response, and keeps each process's order"
    )
    SERIALIZABLE = declare_check("serializable", "one order of all transactions explains every response")
    SNAPSHOT_ISOLATION = declare_check(
        "snapshot-isolation",
        "a transaction reads one earlier state, and no other has since written a key that it writes",
    )
    CAUSAL = declare_check("causal", "a read sees every write that precedes it through sessions and reads")
    READ_YOUR_WRITES = declare_check("read-your-writes", "a process reads nothing older than it wrote")
    MONOTONIC_READS = declare_check("monotonic-reads", "a process reads nothing older than it read")
    READ_COMMITTED = declare_check("read-committed", "a read sees only committed writes, or its own transaction's")

    def includes(self, other: Promise) -> bool:
        """Whether this consistency model implies ``other``, so that every history that satisfies it satisfies both."""
        return self is other or any(weaker.includes(other) for weaker in NEXT_WEAKER[self])

    @property
    def reads_one_state(self) -> bool:
        """Whether this model requires all reads of a transaction to come from one snapshot.

        The snapshot must include every commit that is ordered before it.
        """
        return self in ONE_STATE


NEXT_WEAKER = {
    Promise.LINEARIZABLE: (Promise.SEQUENTIAL,),
    Promise.SEQUENTIAL: (Promise.SERIALIZABLE, Promise.CAUSAL),
    Promise.SERIALIZABLE: (Promise.SNAPSHOT_ISOLATION,),
    Promise.SNAPSHOT_ISOLATION: (Promise.READ_COMMITTED,),
    Promise.CAUSAL: (Promise.READ_YOUR_WRITES, Promise.MONOTONIC_READS),
    Promise.READ_YOUR_WRITES: (Promise.READ_COMMITTED,),
    Promise.MONOTONIC_READS: (Promise.READ_COMMITTED,),
    Promise.READ_COMMITTED: (),
}
ONE_STATE = frozenset(promise for promise in Promise if promise.includes(Promise.SNAPSHOT_ISOLATION))
ISOLATIONS = (Promise.LINEARIZABLE, Promise.SERIALIZABLE, Promise.SNAPSHOT_ISOLATION, Promise.READ_COMMITTED)
"""The consistency models that can be checked separately for each key, or for each set of keys used together.

A history satisfies such a model if each of its parts does, provided that no two parts share a key.
"""
BY_KEY = (Promise.READ_YOUR_WRITES, Promise.MONOTONIC_READS)
"""The consistency models that constrain the order of a client's operations only if they are on the same key."""
OF_SESSIONS = (Promise.SEQUENTIAL, Promise.CAUSAL, *BY_KEY)
