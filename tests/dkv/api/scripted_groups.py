"""A store with two Raft groups, whose logs and read rounds advance only when a test says so."""

from dataclasses import dataclass, field

from dkv.kv.commands import Batch, Command, Op, Row, encode_batch
from dkv.store.contract import ReadReply
from tests.dkv.api.conftest import FakeStore


class Group:
    """A ``Queue`` whose log and read rounds move only when the test says so."""

    def __init__(self, store, group):
        self.store, self.group, self.applied_index = store, group, 0
        self.log, self.round = [], []

    def value_length(self, key):
        row = self.store.machine.get(key)
        return len(row.value) if row else 0

    def take_write(self, commands, ticket, deadline):
        self.log.append((commands, ticket, None))

    def take_log_read(self, key, level, ticket, deadline):
        self.log.append(([Command(Op.GET, key)], ticket, level))

    def begin_read(self, keys, level, ticket, **options):
        self.round.append((keys, ticket, level))

    def commit(self, refused=lambda: None):
        log, self.log, store = self.log, [], self.store
        for commands, ticket, level in log:
            if error := refused():
                ticket.fail(error)
                continue
            store.index += 1
            store.writes.append(tuple(commands))
            results = store.machine.apply(store.index, encode_batch(Batch(1, list(commands))))
            rows = [Row(each.value, each.revision) if each.found else None for each in results]
            ticket.complete(results if level is None else ReadReply(rows, store.index, level))

    def confirm(self, refused=lambda: None):
        reads, self.round = self.round, []
        for keys, ticket, level in reads:
            if error := refused():
                ticket.fail(error)
            else:
                ticket.complete(ReadReply([self.store.machine.get(key) for key in keys], self.store.index, level))


@dataclass
class Groups(FakeStore):
    """Keys that begin with a are in group 1, those with b in group 2, and all others are relayed."""

    groups: dict = field(default_factory=dict)

    def __post_init__(self):
        self.groups = {"a": Group(self, 1), "b": Group(self, 2)}

    def write_queue(self, commands, group):
        return self.read_queue([command.key for command in commands], group)

    def read_queue(self, keys, group):
        queue = self.groups.get(keys[0][0])
        return queue if queue and group in (0, queue.group) else None
