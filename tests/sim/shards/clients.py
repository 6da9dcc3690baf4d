"""Clients that ask any node for all that the store offers, and check each answer against the model."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any
from zlib import crc32

from msgspec.structs import replace

from dkv.errors import Compacted, DkvError, MarkExpired, NotLeader, Outcome
from dkv.kv import transactions
from dkv.kv.commands import Code, Command, MarkedId, Op, Result, Row
from dkv.kv.idempotency import TRANSIENT
from dkv.kv.structs import Compare, CompareTarget, Relation, Transaction
from dkv.protocol.levels import Level
from dkv.store.contract import Scan, ScanReply
from tests.sim.shards.model import Request
from tests.sim.shards.process import Process, node_at
from tests.sim.shards.rules import Broken, Rule

if TYPE_CHECKING:
    from tests.sim.shards.world import World

BANK, BALANCE = "bank/", 100
PREFIXES = ("k/", "k/a", "k/{t}")
LEVELS = (*[Level.LINEARIZABLE] * 5, Level.STRONG, Level.NONE)
KINDS = ("single", "lease", "batch", "transaction", "transfer", "clear", "repeat", "get", "gets", "audit", "scan")


def keys_of(number: int) -> list[str]:
    """Few, so that requests meet. ``number`` gives them other slots in each world."""
    names = (f"{BANK}x", f"{BANK}y", f"{BANK}z", "k/a", "k/aa", "k/ab", "k/b", "k/{t}a", "k/{t}b")
    return sorted(f"{name}{number}" for name in names)


class Clients:
    def __init__(self, world: World) -> None:
        self._world, self._rng, self._model, self._counts = world, world.rng, world.truth.model, world.counts
        self._accounts = [key for key in world.keys if key.startswith(BANK)]
        self._keys = [key for key in world.keys if key not in self._accounts]
        self._numbers = count()
        self._with_ids: list[Request] = []
        self.nodes: list[str] = []
        """The nodes to ask, or none for any."""

    async def open_accounts(self) -> None:
        commands = [self._deposit(key, BALANCE) for key in self._accounts]
        request = self.request(commands + [self.command(Op.SET, key) for key in self._keys], has_id=True)
        while request.expected is None:
            with suppress(DkvError):
                await self.send(request)

    async def run(self) -> None:
        """Requests do not wait for each other, so a node that hangs does not make the world quiet."""
        profile, begun = self._world.profile, []
        while self._world.is_stormy:
            kinds = self._rng.choices(profile.kinds, k=self._rng.randint(1, 4))
            begun += [self._world.spawn(self._try(kind)) for kind in kinds]
            await asyncio.sleep(self._rng.expovariate(profile.bursts_per_s))
        await asyncio.gather(*begun)

    async def _try(self, kind: str) -> None:
        await asyncio.sleep(3 * self._world.links.delay_s())
        try:
            await getattr(self, kind)()
        except DkvError as error:
            if 400 <= error.status < 500 and not (error.retryable or isinstance(error, Compacted | MarkExpired)):
                raise
            self._counts[f"errors, {error.outcome}"] += 1

    async def _ask(self, work: Callable[[Process, float], Awaitable[Any]]) -> Any:
        node = self._rng.choice(list(self.nodes or self._world.processes or self._world.disks))
        timeout_s = self._rng.choice((0.1, 1.0, 1.0, 2.5)) if self._world.is_stormy else 2.5
        try:
            return await self._world.call(node, work, timeout_s)
        except NotLeader as error:
            if error.leader is None or error.outcome is Outcome.UNKNOWN:
                raise
            return await self._world.call(node_at(error.leader.rest), work, timeout_s)

    # ---- writes

    def command(self, op: Op, key: str, **fields: int) -> Command:
        """Even a delete and a get have a value, which the product ignores and the truth knows them by."""
        return Command(op, key, f"v{next(self._numbers)}", **fields)

    def _deposit(self, key: str, amount: int) -> Command:
        return Command(Op.SET, key, f"{amount} v{next(self._numbers)}")

    def _revision(self, key: str) -> int:
        version = self._model.state.get(key)
        return (version and version.revision) or 0

    def _some(self, number: int, *, gets: bool = True, cas: bool = False) -> list[Command]:
        commands, rng = [], self._rng
        for key in rng.sample(self._keys, number):
            op = rng.choice((Op.SET, Op.SET, Op.SET, Op.DELETE, Op.GET if gets else Op.SET))
            fields = {"ttl_ms": self._ttl_ms()} if op is Op.SET and rng.random() < 0.25 else {}
            if cas and op is not Op.GET and rng.random() < 0.3:
                fields["cas"] = self._revision(key)
            commands.append(self.command(op, key, **fields))
        return commands

    def _ttl_ms(self) -> int:
        return 1 + int(1200 * self._rng.random() ** 3)

    def request(self, commands: list[Command], *, has_id: bool) -> Request:
        has_marks = self._world.profile.ids_max is not None
        if has_id:
            commands = [replace(command, id=f"id{'/' * has_marks}{next(self._numbers)}") for command in commands]
        request = Request(commands, self._world.clock.time, self._mark() if has_id and has_marks else None)
        inner = transactions.commands_in(commands[0]) if commands[0].op is Op.TXN else ()
        self._world.truth.requests |= {command.value: request for command in (*commands, *inner)}
        if has_id:
            self._with_ids.append(request)
        return request

    def _mark(self) -> int:
        """In a storm that of any node, which may be behind. Otherwise the newest."""
        marks = [process.keys.mark() or 0 for process in self._world.processes.values()] or [0]
        return self._rng.choice(marks) if self._world.is_stormy else max(marks)

    async def _write(self, kind: str, commands: list[Command]) -> list[Result]:
        has_id = self._rng.random() < 0.6 and all(command.op is not Op.GET for command in commands)
        request = self.request(commands, has_id=has_id)
        is_impatient = has_id and self._rng.random() < 0.2  # Its attempts overlap.
        # A small table may forget the id before the slower attempt. Only during faults is that refusal accepted.
        if is_impatient and (self._world.is_stormy or request.mark is None):
            self._world.spawn(self._send_again(request))
        try:
            results = await self.send(request)
        except DkvError as error:
            if not (self._world.is_stormy and (has_id or error.outcome is Outcome.NOT_APPLIED)):
                raise
            results = await self.send(request)
        self._counts[kind] += 1
        return results

    async def _send_again(self, request: Request) -> None:
        with suppress(DkvError):
            await self.send(request)

    async def send(self, request: Request) -> list[Result]:
        request.attempts += 1
        commands = request.commands
        if request.mark is not None and self._world.profile.has_transient_ids:
            commands = [replace(command, id=(TRANSIENT, command.id)) for command in commands]
        elif commands[0].id and crc32(f"{commands[0].id} {request.attempts}".encode()) % 2:
            # During an upgrade some nodes add the token's name to an id and others do not yet.
            commands = [replace(command, id=("token", command.id)) for command in commands]
        if request.mark is not None:
            commands = [replace(command, id=MarkedId(command.id, request.mark)) for command in commands]
        try:
            results = await self._ask(partial(_write, commands))
        except DkvError as error:
            self._world.tell(request, "→", repr(error), error.outcome)
            request.attempts -= error.outcome is Outcome.NOT_APPLIED
            if request.expected is not None and not request.attempts:
                raise Broken(Rule.ATOMIC, f"{request} has happened, and its client is told: {error}") from error
            raise
        self._world.tell(request, "→", results)
        if any(result.code is Code.MARK_EXPIRED for result in results):
            self._counts[f"marks expired {'before' if request.expected is None else 'after'} their write"] += 1
            raise MarkExpired(f"{request} can no longer be judged.")
        if request.expected is None:
            raise Broken(Rule.DURABLE, f"{request} is answered with {results}, and has not happened")
        is_repeated = request.attempts > 1
        self._counts["ids repeated"] += is_repeated
        for expected, result in zip(request.expected, results, strict=True):
            self._counts["comparisons that failed"] += result.code in (Code.CAS_MISMATCH, Code.TXN_FAILED)
            if not expected.fits(result, is_repeated=is_repeated):
                raise Broken(Rule.ONCE if is_repeated else Rule.ATOMIC, f"{request} gets {result}, not {expected}")
        return results

    async def single(self) -> None:
        await self._write("writes of one key", self._some(1, gets=False, cas=True))

    async def lease(self) -> None:
        op, key = self._rng.choice((Op.SET, Op.RENEW)), self._rng.choice(self._keys)
        await self._write("writes of a time to live", [self.command(op, key, ttl_ms=self._ttl_ms())])

    async def batch(self) -> None:
        await self._write("writes of a batch", self._some(self._rng.randint(2, 4), cas=True))

    async def transaction(self) -> None:
        rng, compares = self._rng, []
        for key in rng.sample(self._keys, rng.randrange(3)):
            relation, operand = rng.choice(((Relation.EQUAL, self._revision(key)), (Relation.NOT_EQUAL, 0)))
            compares.append(Compare(key, CompareTarget.REVISION, relation, operand))
        otherwise = self._some(rng.randrange(3)) if rng.random() < 0.5 else None
        transaction = Transaction(compares, self._some(rng.randint(1, 3)), otherwise)
        await self._write("writes of a transaction", [transactions.command_of(transaction)])

    async def transfer(self) -> None:
        rows, amount = await self.read(self._rng.sample(self._accounts, 2), Level.LINEARIZABLE), self._rng.randint(1, 9)
        compares = [Compare(key, CompareTarget.VALUE, Relation.EQUAL, row.value) for key, row in rows.items()]
        then = [
            self._deposit(key, _amount(rows[key]) + more) for key, more in zip(rows, (amount, -amount), strict=True)
        ]
        await self._write("bank transfers", [transactions.command_of(Transaction(compares, then))])

    async def clear(self) -> None:
        await self._write("deletions of a prefix", [self.command(Op.DELETE_PREFIX, self._rng.choice(PREFIXES))])

    async def repeat(self) -> None:
        """A small table forgets soon, so there the newest requests are the ones worth repeating."""
        requests, ids_max = self._with_ids, self._world.profile.ids_max
        await self.send(self._rng.choice(requests if ids_max is None else requests[-3 * ids_max :]))

    # ---- reads

    def _check(
        self, rows: dict[str, Row | None], level: Level, first: int, last: int, *, is_page: bool = False
    ) -> None:
        self._world.tell("read", level, rows)
        if level is Level.NONE:
            for key, row in rows.items():
                self._model.check_read({key: row}, 0, last)
            return
        if not (is_page and self._model.stood_between_writes(rows, first, last)):
            self._model.check_read(rows, first, last)
        if all(key in rows for key in self._accounts):
            self._counts["bank audits"] += 1
            if sum(_amount(rows[key]) for key in self._accounts) != BALANCE * len(self._accounts):
                raise Broken(Rule.ATOMIC, f"the bank's sum is wrong: {rows}")

    async def read(self, keys: Sequence[str], level: Level) -> dict[str, Row | None]:
        first = self._model.moment
        reply = await self._ask(lambda at, deadline: at.keys.read(keys, level, deadline=deadline))
        rows = dict(zip(keys, reply.rows, strict=True))
        self._check(rows, level, first, self._model.moment)
        self._counts["reads of one key" if len(keys) == 1 else "reads of several keys"] += 1
        return rows

    async def get(self) -> None:
        await self.read([self._rng.choice(self._world.keys)], self._rng.choice(LEVELS))

    async def gets(self) -> None:
        await self.read(self._rng.sample(self._keys, self._rng.randint(2, 6)), self._rng.choice(LEVELS))

    async def audit(self) -> None:
        await self.read(self._world.keys, Level.LINEARIZABLE)

    async def scan(self) -> None:
        rng, model = self._rng, self._model
        prefix, is_held = rng.choice(("", "", BANK, *PREFIXES)), rng.random() < 0.5
        scan = Scan(prefix, "", rng.choice((3, 5, 20)), False, is_held, None, rng.choice(LEVELS))
        left = [key for key in self._world.keys if key.startswith(prefix)]
        while True:
            began = model.moment
            reply = await self._ask(partial(_page, scan))
            if not (is_held and scan.token):
                rows, moments = {}, (began, model.moment)
            page, found = reply.page, dict(reply.page.rows)
            covered = [key for key in left if page.last is None or key <= page.last]
            if [key for key, _ in page.rows] != [key for key in covered if key in found] or len(found) > scan.limit:
                raise Broken(Rule.CUT, f"{page} is no page of {left}")
            rows |= {key: found.get(key) for key in covered}
            self._check(rows, scan.level, *moments, is_page=True)
            self._counts["pages of a held state" if is_held and scan.token else "pages"] += 1
            if reply.next is None:
                return
            scan, left = replace(scan, token=reply.next), left[len(covered) :]
            await asyncio.sleep(rng.random() * 0.3)


async def _write(commands: Sequence[Command], at: Process, deadline: float) -> list[Result]:
    noted = at.keys.retentions().noted(commands, "a client", 1000 * at.sharding.wall_ms())
    return await at.keys.write(noted, deadline=deadline)


async def _page(scan: Scan, at: Process, deadline: float) -> ScanReply:
    return await at.keys.scan(scan, deadline=deadline)


def _amount(row: Row) -> int:
    return int(row.value.split()[0])
