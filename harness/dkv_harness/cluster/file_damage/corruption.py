"""The subcommand ``corrupt``, which damages a file of a stopped node.

It refuses if the damage would leave a Raft group without a majority of undamaged nodes.
"""

import random
import re
from collections.abc import Iterable

from dkv.notation import counted
from dkv_harness.cluster.access import observe
from dkv_harness.cluster.configuration.layout import REPLICAS
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.file_damage import damage_log, data_files
from dkv_harness.cluster.file_damage.damage import Aim, Damage
from dkv_harness.errors import Refused
from dkv_harness.survey.survey import Survey, quorum


def corrupt(run_dir: RunDir, name: str, aim: Aim, seed: int, *, force: bool) -> tuple[Damage, list[str]]:
    """Damage a file of the stopped node ``name``. Return the damage, and sentences that describe it to the user.

    The rest of the cluster may be running or stopped. Raises Refused or UsageError.
    """
    roster = run_dir.load()
    if roster is None:
        raise Refused(f"there is no cluster in {run_dir.path}: `dkv-harness up` makes one")
    roster.node(name)
    survey = None if run_dir.supervisor_pid() is None else observe.survey(run_dir)
    if survey is not None and survey.member(name).pid is not None:
        raise Refused(
            f"{name} is running, and only a stopped node's files can be damaged; nothing was changed. `dkv-harness "
            f"kill {name}` or `dkv-harness stop {name}` ends it"
        )
    unmended = {other for other in roster.names if damage_log.read(run_dir.out(other)).is_pending}
    danger = _danger(roster, survey, name, unmended)
    if danger and not force:
        raise Refused(f"{danger}, so acknowledged writes may be lost; nothing was changed. --force does it anyway")
    try:
        damage = damage_node(run_dir, name, aim, random.Random(seed))
    except Refused as refusal:
        raise Refused(f"{name} cannot be damaged in this way: {refusal}") from refusal
    sentences = [f"{name}: {damage.sentence}, by seed {seed}"]
    if danger:
        sentences.append(f"WARNING: {danger}, so acknowledged writes may be lost")
    return damage, [
        *sentences,
        f"`dkv-harness {'up' if survey is None else f'start {name}'}` shows how {name} handles the damage",
    ]


def damage_node(run_dir: RunDir, name: str, aim: Aim, rng: random.Random) -> Damage:
    """Damage a file of a stopped dkv node, and record that in its ``stdout.log`` for later commands. Raises Refused."""
    directory = run_dir.data(name)
    unread = [] if aim.file else _unread_checkpoints(path.name for path in directory.glob("checkpoint-*"))
    damage = data_files.corrupt(directory, aim, rng, (*data_files.SET_ASIDE, *unread))
    damage_log.note_corrupted(run_dir.out(name), damage.sentence)
    return damage


def _unread_checkpoints(names: Iterable[str]) -> list[str]:
    """Return the names of the checkpoints that a starting node deletes without reading them.

    These are all except the newest complete checkpoint of each Raft group.
    """
    oldest_first = sorted(names, key=lambda name: (len(name), name))
    newest = {match[1]: name for name in oldest_first if (match := re.fullmatch(r"checkpoint-(\d+)-\d+", name))}
    return [name for name in oldest_first if name not in newest.values()]


def _danger(roster: Roster, survey: Survey | None, name: str, unmended: set[str]) -> str:
    """Return a message that names a Raft group which would lose its healthy majority if node ``name`` were damaged.

    Return "" if there is no such group. ``unmended`` are the nodes that are already damaged and not yet repaired.
    """
    damaged = unmended | {name}
    for title, voters in _groups(roster, survey, sorted(damaged)).items():
        if name in voters and len(set(voters) - damaged) < quorum(len(voters)):
            others = ", ".join(sorted(damaged.intersection(voters) - {name}))
            beside = f", and {others} not repaired yet" if others else ""
            return f"with {name} damaged{beside}, {title} of {counted(len(voters), 'voter')} has no healthy majority"
    return ""


def _groups(roster: Roster, survey: Survey | None, damaged: list[str]) -> dict[str, tuple[str, ...]]:
    """Return the voters of each Raft group, keyed by the name that error messages use for the group.

    If the cluster is sharded but its shard table is unavailable, assume the worst case: all ``damaged`` nodes are in
    the same group.
    """
    groups = {"the cluster": survey.voters if survey else roster.names}
    if survey is not None and survey.table is not None:
        return groups | {f"group {number}": its.voters for number, its in survey.groups.items()}
    if roster.layout.groups_min > 1:
        damaged_first = (*damaged, *(name for name in roster.names if name not in damaged))
        groups["a group"] = damaged_first[: max(len(damaged), roster.layout.replicas or REPLICAS)]
    return groups
