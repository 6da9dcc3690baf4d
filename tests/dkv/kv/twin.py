"""The state machine as one would write it without a thought for speed: what ``KeyValue`` must agree with."""

from dataclasses import dataclass, field

from dkv.kv import features
from dkv.kv.commands import ANY_REVISION, Batch, Code, Command, Op, Result, Row
from dkv.kv.structs import CompareTarget, Relation
from dkv.kv.transactions import transaction_of


@dataclass
class Twin:
    """Rows in a plain dict, removed as soon as they expire; answered ids in a list of groups."""

    ids_max: int
    id_age_ms_max: int
    group_ids_max: int
    aged_groups_max: int
    clock_ms: int = 0
    tells_created: bool = False
    rows: dict[str, Row] = field(default_factory=dict)
    groups: list[tuple[int, dict[str, tuple[object, Result]]]] = field(default_factory=list)

    def apply(self, index: int, batch: Batch) -> list[Result]:
        self.clock_ms = max(self.clock_ms, batch.time_ms)
        self.tells_created = features.KEY in self.rows
        self.rows = {key: row for key, row in self.rows.items() if not row.expires_ms or row.expires_ms > self.clock_ms}
        fresh: dict[str, tuple[object, Result]] = {}
        results = [self._once(index, command, fresh) for command in batch.commands]
        items = list(fresh.items())
        for start in range(0, len(items), self.group_ids_max):
            self.groups.append((self.clock_ms, dict(items[start : start + self.group_ids_max])))
        self._forget()
        return results

    @property
    def ids(self) -> dict[str, tuple[object, Result]]:
        return {id: answer for _, group in self.groups for id, answer in group.items()}

    def _forget(self) -> None:
        while len(self.ids) > self.ids_max:
            del self.groups[0]
        for _ in range(self.aged_groups_max):
            if self.groups and self.groups[0][0] + self.id_age_ms_max <= self.clock_ms:
                del self.groups[0]

    def _once(self, index: int, command: Command, fresh: dict[str, tuple[object, Result]]) -> Result:
        if not command.id or command.op is Op.CLOCK:
            return self._execute(index, command)
        what = (command.op, command.key, command.value, command.cas, command.ttl_ms)
        known = {**self.ids, **fresh}.get(command.id)
        if known is None:
            fresh[command.id] = (what, self._execute(index, command))
            return fresh[command.id][1]
        return self._again(command, known[1]) if known[0] == what else Result(Code.ID_REUSED, 0, False)

    def _again(self, command: Command, result: Result) -> Result:
        """What a get or a transaction read is told again as long as it is still there."""
        if command.op is Op.GET and result.found:
            row = self.rows.get(command.key)
            return Result(
                Code.OK, result.revision, True, row.value if row and row.revision == result.revision else None
            )
        if not isinstance(result.value, list):
            return result
        transaction, results = transaction_of(command), []
        branch = transaction.then if result.found else transaction.otherwise
        for each, done in zip(branch, result.value, strict=True):
            row = self.rows.get(each.key)
            lost = each.op is Op.GET and done.found and (row is None or row.revision != done.revision)
            results.append(Result(done.code, done.revision, done.found, None if lost else done.value))
        return Result(result.code, result.revision, result.found, results)

    def _transact(self, index: int, command: Command) -> Result:
        transaction = transaction_of(command)
        for place, (key, target, relation, operand) in enumerate(map(_fields, transaction.compares)):
            row = self.rows.get(key)
            if target is CompareTarget.VALUE:
                ours = None if row is None else _bytes(row.value)
                theirs = _bytes(operand)
            else:
                ours = (
                    0
                    if row is None
                    else row.revision
                    if target is CompareTarget.REVISION
                    else row.created or row.revision
                )
                theirs = operand
            holds = {
                Relation.EQUAL: lambda ours=ours, theirs=theirs: ours == theirs,
                Relation.NOT_EQUAL: lambda ours=ours, theirs=theirs: ours != theirs,
                Relation.LESS: lambda ours=ours, theirs=theirs: ours is not None and ours < theirs,
                Relation.GREATER: lambda ours=ours, theirs=theirs: ours is not None and ours > theirs,
            }[relation]()
            if not holds:
                if transaction.otherwise is None:
                    return Result(Code.TXN_FAILED, row.revision if row else 0, row is not None, place)
                return Result(Code.OK, index, False, [self._execute(index, each) for each in transaction.otherwise])
        return Result(Code.OK, index, True, [self._execute(index, each) for each in transaction.then])

    def _execute(self, index: int, command: Command) -> Result:
        if command.op is Op.TXN:
            return self._transact(index, command)
        if command.op is Op.DELETE_PREFIX:
            gone = [key for key in self.rows if key.startswith(command.key)]
            self.rows = {key: row for key, row in self.rows.items() if key not in gone}
            return Result(Code.OK, index if gone else 0, bool(gone), len(gone))
        row = self.rows.get(command.key)
        revision = row.revision if row else 0
        if command.op is Op.CLOCK:
            return Result(Code.OK, 0, False)
        if command.op is Op.GET:
            return Result(Code.OK, revision, True, row.value) if row else Result(Code.NOT_FOUND, 0, False)
        if command.cas not in (ANY_REVISION, revision) and not (command.op is Op.RENEW and row is None):
            return Result(Code.CAS_MISMATCH, revision, row is not None)
        if command.op is Op.RENEW:
            if row is None:
                return Result(Code.NOT_FOUND, 0, False)
            expires_ms = self.clock_ms + command.ttl_ms
            self.rows[command.key] = Row(row.value, row.revision, expires_ms, row.created)
            return Result(Code.OK, row.revision, True)
        if command.op is Op.SET:
            expires_ms = self.clock_ms + command.ttl_ms if command.ttl_ms else 0
            created = (row.created or row.revision) if row and self.tells_created else 0
            self.rows[command.key] = Row(command.value, index, expires_ms, created)
            return Result(Code.OK, index, row is not None)
        if row is None:
            return Result(Code.NOT_FOUND, 0, False)
        del self.rows[command.key]
        return Result(Code.OK, index, True)


def _fields(compare):
    return compare.key, compare.target, compare.relation, compare.operand


def _bytes(value: str | bytes) -> bytes:
    return value if isinstance(value, bytes) else value.encode()
