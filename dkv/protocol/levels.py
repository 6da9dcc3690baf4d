"""The read levels, which say how fresh a read must be, with the names that users type and their order of strength."""

from enum import StrEnum


class Level(StrEnum):
    """The consistency level of a read, from the cheapest to the most expensive. ``LINEARIZABLE`` is the default.

    - ``NONE``: this node's state, however old.
    - ``WEAK``: the leader's state, without confirming its leadership.
    - ``LINEARIZABLE``: includes all writes acknowledged before the read began (ReadIndex, Raft thesis §6.4).
    - ``STRONG``: the read goes through the log.
    """

    NONE = "none"
    WEAK = "weak"
    LINEARIZABLE = "linearizable"
    STRONG = "strong"


BY_STRENGTH: tuple[Level, ...] = (Level.NONE, Level.WEAK, Level.LINEARIZABLE, Level.STRONG)


def strongest(levels: list[Level]) -> Level:
    """Return the strongest of ``levels``, which must not be empty."""
    return max(levels, key=BY_STRENGTH.index)
