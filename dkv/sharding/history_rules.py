"""Turns the history of a prefix on and off, and purges it, in a sharded or an unsharded cluster.

Invariant: the rules (``dkv.kv.versions.rules``) never claim more history than is stored, at whichever step an
operation ends. So a new rule gets its start time last, and a purge is announced first. Each operation may be repeated,
which completes it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from dkv.directory import name_in
from dkv.errors import Busy, MembershipRefused, Outcome, UpgradePending
from dkv.kv import features
from dkv.kv.commands import Code, Command, Op
from dkv.kv.deletions import DELETIONS_MAX
from dkv.kv.pages import PAGE_KEYS_MAX
from dkv.kv.versions import names, rules, stored
from dkv.kv.versions.rules import Purge, Rule, Rules, Subject
from dkv.protocol.levels import Level
from dkv.protocol.progress import steps
from dkv.raft.contracts import NodeId
from dkv.sharding.routing import ATTEMPT_S
from dkv.sharding.wiring import Sharding
from dkv.slots import HOME
from dkv.store.contract import Keys, Scan

ATTEMPTS_MAX: Final = 20
"""How often a change of the rules is tried while other admins change them too. One of them wins each attempt."""

RETRY_AFTER_S: Final = 1.0

PAGES_MAX: Final = 500
"""How many pages of versions a purge reads for their times. That takes a few seconds, well within its timeout."""

RaiseLevel = Callable[[int, str, float], Awaitable[bool]]
"""The type of ``Membership.raise_level``."""


class Kept(NamedTuple):
    """The result of turning a history on: its rule, the cluster's feature level, and whether that was raised."""

    rule: Rule
    feature_level: int
    has_raised_level: bool


def names_of(subject: Subject) -> str:
    """The beginning of the names of the subject's versions."""
    return names.under(subject.key) if subject.is_prefix else names.stem_of(subject.key)


class HistoryRules:
    """Changes the rules. All methods must be called at the leader of the home group (group 1)."""

    def __init__(self, sharding: Sharding, raise_level: RaiseLevel) -> None:
        self._sharding = sharding
        self._routing = sharding.routing
        self._home = sharding.routing.home.store
        self._raise_level = raise_level

    @property
    def _is_sharded(self) -> bool:
        return self._home.machine.shard is not None

    @property
    def _keys(self) -> Keys:
        return self._sharding.store if self._is_sharded else self._home

    def _now_us(self) -> int:
        return 1000 * self._sharding.wall_ms()

    async def keep(self, prefix: str, keep_ms: int, deadline: float) -> Kept:
        """Record the changes under ``prefix`` from now on, or change how long they are kept."""
        wanted = (await self._read(deadline)).with_retention(prefix, keep_ms)
        if wanted.by_prefix[prefix].since_us is None:
            await self._require_possible_leaders(deadline)
        with steps() as progress:
            has_raised_level = await self._raise_to_newest_level(deadline)
            progress.took_effect("Changes may be recorded already; repeat the request to make the history complete.")
            written = await self._update(lambda old: old.with_retention(prefix, keep_ms), deadline)
            if written.by_prefix[prefix].since_us is None:
                await self._wait_until_all_record(prefix, deadline)
                since_us = self._now_us()
                written = await self._update(lambda old: _begun(old, prefix, keep_ms, since_us), deadline)
            else:
                await self._spread(deadline)
        return Kept(written.by_prefix[prefix], self._home.machine.feature_level, has_raised_level)

    async def _raise_to_newest_level(self, deadline: float) -> bool:
        """Raise the cluster to the best level for a history that all members support. Return whether it has risen.

        A rule works at either level, so a member that is silent or runs the previous release only postpones the newer.
        """
        members = [each.identity for each in self._routing.directory.members()]
        is_below = self._home.machine.feature_level < features.SPARSE_HISTORY
        if is_below and not await self._not_caught_up(members, deadline):
            with suppress(UpgradePending):
                return await self._raise_level(features.SPARSE_HISTORY, "History", deadline)
        return await self._raise_level(features.KEPT_HISTORY, "History", deadline)

    async def _wait_until_all_record(self, prefix: str, deadline: float) -> None:
        """Wait until every leader knows the rule, and all writes that it has accepted without it have ended.

        A strong scan does the latter: it goes through each group's log, and waits for prepared transactions.
        """
        await self._require_possible_leaders(deadline)
        await self._keys.scan(Scan(prefix, "", 1, True, False, None, Level.STRONG), deadline=deadline)

    async def _require_possible_leaders(self, deadline: float) -> None:
        """Require each node that may lead a group other than home to confirm that it has the newest rules.

        A node that gets a replica later has them too, because it learns of that replica from a later entry of home.
        Before the first rule, every member must answer: gossip does not show at once that one is being rolled back.
        """
        groups = self._routing.table.groups
        hosts = {node for group, placement in groups.items() if group != HOME for node in placement.hosts}
        if self._home.machine.feature_level < features.KEPT_HISTORY:
            hosts.update(each.identity for each in self._routing.directory.members())
        if silent := await self._not_caught_up(sorted(hosts), deadline):
            raise MembershipRefused(
                f"The members must learn a new rule, and {', '.join(map(name_in, silent))} did not answer. Nothing was "
                "changed; try again when all members are up.",
                outcome=Outcome.NOT_APPLIED,
            )

    async def stop(self, prefix: str, deadline: float) -> bool:
        """Record no more changes under ``prefix``. Return whether it was kept."""
        if prefix not in (await self._read(deadline)).by_prefix:
            return False
        await self._update(lambda old: old.without_rule(prefix), deadline)
        await self._spread(deadline)
        return True

    async def _spread(self, deadline: float) -> None:
        """Let the members learn the newest rules, so that a write after this request is not kept by the old ones.

        In a sharded cluster, any member may give a write its note. One that is cut off cannot be waited for.
        """
        if self._is_sharded:
            await self._not_caught_up([each.identity for each in self._routing.directory.members()], deadline)

    async def _not_caught_up(self, members: list[NodeId], deadline: float) -> list[NodeId]:
        until = min(deadline, self._routing.clock.now() + ATTEMPT_S)
        return await self._sharding.revocation.not_caught_up(members, until)

    async def purge(self, subject: Subject, deadline: float) -> int:
        """Remove the subject's versions, and return their number."""
        if not await self._needs_purge(subject, deadline):
            return 0
        with steps() as progress:
            await self._note_purge(Purge(subject), deadline)
            progress.took_effect("The past of these keys counts as unknown; repeat the request to finish the purge.")
            (result,) = await self._keys.write([Command(Op.DELETE_PREFIX, names_of(subject))], deadline=deadline)
            if result.code is Code.BUSY:
                text = f"{DELETIONS_MAX} deleted prefixes are still being cleared away."
                raise Busy(text, retry_after_s=RETRY_AFTER_S)
            await self._note_purge(await self._ended(subject, deadline), deadline)
        return int(result.value)

    async def _ended(self, subject: Subject, deadline: float) -> Purge:
        """Return the record of a purge that has just removed its versions.

        A reader must be able to tell which remaining changes came before it, since they may have been in one batch with
        a purged one. Groups share no revisions. So with sharding, its time is no earlier than that of any such change.
        """
        ended_us = self._now_us() + 1000  # The clock's time is rounded down to milliseconds.
        if not self._is_sharded:
            return Purge(subject, ended_us, self._home.applied_index)
        for prefix in rules.rules_in(self._home.system()).meeting(subject):
            ended_us = max(ended_us, await self._latest_time_us(prefix, deadline))
        return Purge(subject, ended_us)

    async def _latest_time_us(self, prefix: str, deadline: float) -> int:
        latest_us = 0
        after = ""
        for _ in range(PAGES_MAX):
            level = Level.LINEARIZABLE
            scan = Scan(names.under(prefix), after, PAGE_KEYS_MAX, False, False, None, level, of_versions=True)
            page = (await self._keys.scan(scan, deadline=deadline)).page
            latest_us = max([latest_us, *(stored.position_in(row.value).time_us for _, row in page.rows)])
            if page.last is None:
                break
            after = page.last
        return latest_us

    async def _needs_purge(self, subject: Subject, deadline: float) -> bool:
        """Whether the subject has versions, or an unfinished purge. So a mistyped key does not become unknown."""
        purges = (await self._read(deadline)).purges
        if any(each.time_us is None and subject.covers(each.subject) for each in purges):
            return True
        scan = Scan(names_of(subject), "", 1, True, False, None, Level.LINEARIZABLE, of_versions=True)
        page = (await self._keys.scan(scan, deadline=deadline)).page
        return bool(page.rows) or page.last is not None

    async def _note_purge(self, purge: Purge, deadline: float) -> None:
        await self._update(lambda old: old.with_purge(purge, self._now_us()), deadline)

    async def _read(self, deadline: float) -> Rules:
        await self._routing.confirm(deadline)
        return rules.rules_in(self._home.system())

    async def _update(self, change: Callable[[Rules], Rules], deadline: float) -> Rules:
        for _ in range(ATTEMPTS_MAX):
            changed = change(await self._read(deadline))
            row = self._home.system().get(rules.KEY)
            command = Command(Op.SET, rules.KEY, rules.encode(changed), cas=0 if row is None else row.revision)
            (result,) = await self._home.write([command], deadline=deadline)
            if result.code is Code.OK:
                return changed
        raise _changed_meanwhile()


def _begun(old: Rules, prefix: str, keep_ms: int, since_us: int) -> Rules:
    """Give a rule its start time, unless another request has done that, or has changed the rule."""
    rule = old.by_prefix.get(prefix)
    if rule is None or rule.keep_ms != keep_ms:
        raise _changed_meanwhile()
    return old.with_rule(prefix, Rule(keep_ms, rule.since_us or since_us, rule.earlier))


def _changed_meanwhile() -> Busy:
    text = "Another admin is changing the rules of the history. Nothing was changed; try again."
    return Busy(text, retry_after_s=RETRY_AFTER_S)
