"""Defines each workload of ``chaos``: what it does, needs and checks. Plans and the help text are derived from this.

The command line imports this module, so it imports nothing else from the testbed.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto

KEY_OPERATIONS_MAX = 1000
"""The most operations on one key, which keeps its history quick to check."""
LIST_OPERATIONS_MAX = 160
"""The most operations on a key that holds a list. It is lower because each operation transfers the whole list."""
STORE_OPERATIONS_MAX = 200
"""The maximum number of operations on one key of the plan, if that key represents several real keys in the store.

It is lower than ``KEY_OPERATIONS_MAX`` because the checker has to check these real keys together, and again after each
change.
"""


@dataclass(frozen=True, slots=True)
class Ranges:
    """The ranges from which a run's mix of operations is chosen at random, for one workload.

    ``weights`` has a range for each operation's share of the mix. ``keys`` is the range for the number of keys that a
    group of clients uses at a time. ``operations`` is the range for the number of operations on a key before a fresh
    key replaces it.
    """

    weights: Mapping[str, tuple[float, float]]
    keys: tuple[int, int]
    operations: tuple[int, int]


class Calls(Enum):
    """What the clients call to carry out the planned operations."""

    PLAIN = auto()
    """Get, set, cas and delete."""
    INCR = auto()
    LOCKS = auto()
    TRANSACTIONS = auto()


class Turn(Enum):
    """How ``chaos --budget`` schedules a workload: in a run of its own, or alongside another workload."""

    OWN_RUN = auto()
    BESIDE_REGISTERS = auto()
    BESIDE_SOME = auto()
    """The workload runs alongside the main workload in some runs, at its own request rate.

    It is so CPU-heavy that a run has at most one workload of this type.
    """
    BESIDE_ALL = auto()
    """The workload can run alongside any main workload."""
    FOCUSED = auto()
    """The workload gets runs with few faults, because under many it seldom finishes."""


_ON_REGISTERS = {"read": (0.3, 0.6), "write": (0.2, 0.5), "cas": (0.1, 0.4), "delete": (0.02, 0.1)}
_REGISTERS = Ranges(_ON_REGISTERS, keys=(2, 8), operations=(100, KEY_OPERATIONS_MAX))
_COUNTERS = Ranges({"increment": (0.4, 0.7), "read": (0.3, 0.5)}, keys=(2, 6), operations=(40, 400))


@dataclass(frozen=True, slots=True, eq=False)
class Workload:
    """One choice of ``--workload``."""

    name: str
    does: str
    ranges: Ranges = _REGISTERS
    calls: Calls = Calls.PLAIN
    needs: str | None = None
    """The operation that a system other than dkv must support to run this workload. None means that only dkv can run
    it.
    """
    model: str = "register"
    """The checker's model that judges the history."""
    check: str = ""
    """The name of an extra check that this workload runs, or "".

    That check covers those of the workload's operations that are not recorded in the history.
    """
    turn: Turn = Turn.OWN_RUN

    @property
    def is_on_registers(self) -> bool:
        """Whether the workload uses each key as a plain register, so that the history shows the value of every key."""
        return self.calls is Calls.PLAIN and self.model == "register"

    @property
    def has_isolation(self) -> bool:
        """Whether the workload is checked against a transaction isolation level: the system's own, or that of
        ``--promise``.
        """
        return self.needs == "transaction"


REGISTER = Workload("register", "read, write, delete and compare-and-set (cas)", needs="read")
WRITE = Workload(
    "write",
    "write, with hardly any reads",
    Ranges({"write": (0.9, 1.0), "read": (0.02, 0.05)}, keys=(8, 16), operations=(100, 400)),
    needs="read",
)
APPEND = Workload(
    "append",
    "append to lists by cas",
    Ranges({"append": (0.3, 0.7), "read": (0.3, 0.6)}, keys=(2, 6), operations=(40, LIST_OPERATIONS_MAX)),
    needs="cas",
    model="append",
)
SET = Workload(
    "set",
    "add to sets by cas",
    Ranges({"add": (0.5, 0.8), "read": (0.1, 0.3)}, keys=(2, 6), operations=(40, LIST_OPERATIONS_MAX)),
    needs="cas",
    model="set",
)
COUNTER = Workload("counter", "add to counters by cas", _COUNTERS, needs="cas", model="counter")
INCR = Workload("incr", "add to counters by incr", _COUNTERS, Calls.INCR, model="counter")
TXN = Workload(
    "txn",
    "register, with each operation as a transaction",
    Ranges(_ON_REGISTERS, keys=(2, 4), operations=(100, KEY_OPERATIONS_MAX)),
    Calls.TRANSACTIONS,
    needs="transaction",
)
BANK = Workload(
    "bank",
    "transfer between accounts, whose sum must hold",
    Ranges({"transfer": (0.4, 0.7), "read": (0.3, 0.5)}, keys=(3, 6), operations=(60, STORE_OPERATIONS_MAX)),
    Calls.TRANSACTIONS,
    needs="transaction",
    model="bank",
)
LIST_APPEND = Workload(
    "list-append",
    "read and append to lists in transactions, which shows every anomaly of isolation",
    # Its keys are replaced often, since the first insert of a key has bugs of its own.
    Ranges({"txn": (0.8, 1.0), "read": (0.05, 0.15)}, keys=(1, 2), operations=(8, 24)),
    Calls.TRANSACTIONS,
    needs="transaction",
    model="transactions",
)
STORE = Workload(
    "store",
    "mix transactions, batches, pages and prefix deletions",
    Ranges(
        {
            "txn": (0.4, 0.7),
            "write": (0.05, 0.2),
            "read": (0.1, 0.3),
            "scan": (0.1, 0.2),
            "delete-prefix": (0.02, 0.08),
            "batch": (0.15, 0.3),
        },
        keys=(3, 6),
        operations=(60, STORE_OPERATIONS_MAX),
    ),
    Calls.TRANSACTIONS,
    model="store",
)
WATCH = Workload(
    "watch", "register, with a watcher for each node", needs="watch", check="watches", turn=Turn.BESIDE_REGISTERS
)
LOCK = Workload(
    "lock",
    "use values that only a lock protects",
    Ranges(
        {"read": (0.3, 0.5), "write": (0.1, 0.3), "cas": (0.3, 0.5), "delete": (0.02, 0.1)},
        keys=(2, 4),
        operations=(100, KEY_OPERATIONS_MAX),
    ),
    Calls.LOCKS,
    needs="lock",
)
CLIENT = Workload("client", "register, through shared Python clients with their defaults", turn=Turn.BESIDE_REGISTERS)
PIPELINE = Workload(
    "pipeline",
    "register, beside clients that send requests ahead of their replies",
    check="pipelines in order",
    turn=Turn.BESIDE_SOME,
)
COUNT = Workload(
    "count",
    "register, beside clients that count, list and wait",
    check="counts, lists and waits",
    turn=Turn.BESIDE_SOME,
)
HISTORY = Workload(
    "history", "register, beside writes whose history is kept", check="key history", turn=Turn.BESIDE_REGISTERS
)
OWNERS = Workload(
    "owners", "register, beside clients that check the manual's promises", check="owners", turn=Turn.BESIDE_ALL
)
SERVICE = Workload(
    "service", "register, beside services whose links to the nodes fail", check="services", turn=Turn.FOCUSED
)
REPLIES = Workload(
    "replies", "register, beside short programs whose replies fail in turn", check="failed replies", turn=Turn.FOCUSED
)

WORKLOADS: Mapping[str, Workload] = {
    workload.name: workload
    for workload in (
        *(REGISTER, WRITE, APPEND, SET, COUNTER, INCR, TXN, BANK, LIST_APPEND, STORE),
        *(WATCH, LOCK, CLIENT, PIPELINE, COUNT, HISTORY, OWNERS, SERVICE, REPLIES),
    )
}
