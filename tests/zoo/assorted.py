"""Ten mutants in various parts of the node. Only ``--score`` measures them."""

from dkv.kv.locks import Locks
from dkv.kv.sharded.migration import Migration
from dkv.kv.state_machine import KeyValue
from dkv.raft.read_index import ReadRounds, RemoteReads
from tests.zoo.effects import before, recording

_MUTANTS = (
    recording(
        "create-overwrites",
        "A cas that expects no key succeeds although there is one.",
        KeyValue,
        "_set",
        ("command.cas != revision", "command.cas != revision and (command.cas or not ACTS(command.key))"),
    ),
    recording(
        "delete-ignores-its-cas",
        "A conditional delete removes a newer value.",
        KeyValue,
        "_delete",
        ("(ANY_REVISION, revision)", "(ANY_REVISION, revision) and not ACTS(command.key)"),
    ),
    recording(
        "only-the-first-comparison",
        "A transaction checks only the first of its comparisons.",
        KeyValue,
        "_transact",
        before(
            "branch = transaction.then",
            "if failed and ACTS(*[each.key for each in (*transaction.compares, *transactions.commands_in(command))]):",
            "    failed = None",
        ),
    ),
    recording(
        "repeated-delete-runs-again",
        "The id of a delete is not remembered: its repetition removes a newer value.",
        KeyValue,
        "_execute_once",
        ("is not _BUSY", "is not _BUSY and not (op is Op.DELETE and ACTS(key, if_repeated=command_id))"),
    ),
    recording(
        "anybody-releases",
        "A release frees the lock whoever holds it.",
        Locks,
        "_release",
        ("lock.holder.id == command.value", "(lock.holder.id == command.value or ACTS(name))"),
    ),
    recording(
        "renewal-adds-no-time",
        "A renewal is acknowledged, but the lock expires as before.",
        Locks,
        "_renew",
        (", until_ms=clock_ms + command.ttl_ms", ""),
        before("held = ", "ACTS(command.key)"),
    ),
    recording(
        "late-readers-join-a-round",
        "Reads that came after a round began are served at that round's index.",
        ReadRounds,
        "begin",
        (
            "self._waiting.append",
            "(self._running[-1].readers if self._running and ACTS('*') else self._waiting).append",
        ),
    ),
    recording(
        "any-read-index-will-do",
        "A follower takes the answer to an earlier question for that to its latest, and reads an old state.",
        RemoteReads,
        "answered",
        ("self._asked[0].ticket <= ticket", "ticket"),
        before("question = ", "if ticket < self._asked[0].ticket: ACTS('*')", depth=2),
    ),
    recording(
        "move-revives-deleted-keys",
        "A key that is deleted while its slot moves is back afterwards.",
        Migration,
        "_take_copy",
        ("self._rows.disown(key)", "if self._rows.get(key): ACTS(key)"),
    ),
    recording(
        "move-ends-before-the-freeze",
        "A slot's copy counts as complete while its old group still takes writes.",
        Migration,
        "next_copy",
        ("self.ownership.phase is Phase.FROZEN", "(self.ownership.phase is Phase.FROZEN or ACTS('*'))"),
    ),
)
ASSORTED = {mutant.name: mutant for mutant in _MUTANTS}
