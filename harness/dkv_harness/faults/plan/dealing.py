"""The ``Dealer`` chooses the cluster, workloads, settings and faults for each run of ``chaos --budget``.

That command fills a time budget with many short runs, each with only a few features. This is swarm testing. It reaches
states that a single run with all features would not, because features suppress one another. A budget has room for only
a few dozen runs, so independent random choices would leave many options untested. The dealer therefore always picks the
least used option, and uses the seed only to break ties.

Three runs in sixteen consist of *episodes*, which are steps that interrupt Raft activities such as elections. Such runs
take about a quarter of the time. They and a few others have a ``Focus``: they test only Raft, storage or the clients,
on a small cluster, without additional workloads or optional features.

Invariant: the runs are determined by the ``Offer`` (the available options), the seed, the time limits, and the reports
of which faults had an effect.
"""

import random
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from dkv.notation import counted
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.fault import ClusterShape, Family
from dkv_harness.faults.kinds.corruption import CHECKPOINT, PREFERRED_FILES, CutFile, FlipBit, ZeroBlock
from dkv_harness.faults.kinds.membership import Add, Leave
from dkv_harness.faults.kinds.partitions import IsolateFollower, IsolateLeader
from dkv_harness.faults.kinds.power import KillAtInstall, PowerLoss, SlowDiskPowerLoss
from dkv_harness.faults.kinds.process import Kill, KillAll, Pause
from dkv_harness.faults.kinds.shards import MoveSlots
from dkv_harness.faults.plan import step_drawing
from dkv_harness.faults.plan.drawing import QUIET_S, SERVICE_FAULTS, STRANDED_S, WARM_UP_S
from dkv_harness.faults.plan.operations import clients_for
from dkv_harness.faults.plan.workloads import (
    LIST_APPEND,
    LOCK,
    REGISTER,
    REPLIES,
    SERVICE,
    WATCH,
    WORKLOADS,
    Calls,
    Turn,
    Workload,
)
from dkv_harness.runtime.conditions_text import conditions_in

RUN_S = 20.0
"""The usual length of one run under ``chaos --budget``.

Four consecutive faults fit into it, and it is long compared with the start of a cluster.
"""
RUN_S_MIN = 8.0
"""The minimum length of a run under ``chaos --budget``. Two faults fit into it.

Runs this short are used only to fill the time that remains at the end of the budget.
"""
STRANDING_RUN_S = WARM_UP_S + STRANDED_S + QUIET_S[0]
DKV_RATES = (60.0, 150.0, 150.0, 450.0)
LOW_RATE = 60.0
"""The planned operations per second: dkv's runs use one of DKV_RATES.

Other systems and CPU-intensive runs use LOW_RATE, which leaves time for restarts.
"""
REGIONS_S = (0.02, 0.002)
DELAYS_S = (*[(None, None)] * 5, (0.001, 0.002), (0.001, 0.008), REGIONS_S)
"""The choices for the simulated (round-trip delay, flush delay) of a run.

They stand for no delay, nodes in different zones, a slow disk, and nodes in different regions.
"""
SECURITY = ("", "", "", "", "tokens", "tokens", "tls", "production")
SLOWER = 3
"""When a run without a verdict is retried, its planned throughput is divided by this factor."""
FEW_CLIENTS = 4
"""A reduced number of clients, for runs that the usual number would overload.

It is used when a run without a verdict is retried. It is also used with TLS, where each timeout costs a new handshake
with each node. Finally, it is used for the workload ``list-append``, which has so few keys that its transactions across
Raft groups conflict.
"""
HARSH_KINDS = 4
MILD_KINDS = 4
"""How many kinds of faults one run uses: HARSH_KINDS that make voters unavailable, and MILD_KINDS that do not.

The harsh faults are injected one after the other, and the mild faults overlap them.
"""
SHARD_KINDS = 2
"""How many kinds of faults from the family ``shards`` are given priority in a run with a sharded cluster.

They get priority there because runs without sharding cannot use them.
"""
MISSES_PER_TURN = 3
"""The number of ineffective uses of a kind of fault that count as one effective use.

Each run gets the kinds with the fewest uses. If ineffective uses did not count at all, a kind that never has an effect
would be chosen forever, and would use up the whole time budget.
"""
FIRST_KINDS = (Kill.name, Pause.name, IsolateLeader.name, PowerLoss.name, Add.name, Leave.name)
"""The faults that every real cluster encounters. They are scheduled first, so that even a short budget tests them."""
SETTINGS: Mapping[str, Sequence[int | None]] = {
    "checkpoint_entries": (None, None, None, None, 100_000),
    "keep_entries": (2, 20, 1000, 100_000),
    "snapshot_chunk_bytes": (None, 16_384),
    "busy_rounds": (None, None, 1),
    "apply_s": (None, None, 0),
}
"""The values that runs choose from for dkv's settings, where None is dkv's default.

They make small runs take the code paths that are otherwise reached only by large or busy clusters.
"""
SNAPSHOT_SETTINGS = {"checkpoint_entries": 15, "keep_entries": 2}
"""dkv settings with which a node that was absent for one second needs a snapshot to catch up."""
FOCUS_RATE = 300.0
"""The planned operations per second in a dkv run that tests a single subject (a ``Focus``).

Such a run has no additional workloads, which leaves more CPU time for its own operations.
"""
DAMAGE_KINDS = (FlipBit.name, ZeroBlock.name, CutFile.name)
"""The file corruption faults of a storage run. There are three, so that each of dkv's file types gets one."""
STORAGE_KINDS = (SlowDiskPowerLoss.name, *DAMAGE_KINDS)
"""The kinds of faults in a run that focuses on storage.

They get runs of their own because each has several variants. Using each kind only once per time budget would not cover
them all.
"""
STORAGE_RUN_S = 25.0
"""The length of a run that focuses on storage.

Five faults fit into it: a power loss, damage to each type of file, and another power loss.
"""
STORAGE_SETTINGS = {"checkpoint_entries": 400, "keep_entries": 100_000}
"""dkv's settings in a run that focuses on storage.

Checkpoints are some seconds apart, so that a restart needs both a checkpoint and the log. The log is not trimmed,
because a snapshot from the leader would replace, and so hide, data that a node has recovered wrongly.
"""
EPISODES_RUN_S = 47.0
"""The length of a run that consists of episodes (steps that interrupt Raft activities).

It lasts about as long as two other runs together, including their starts and final checks.
If it were longer, a budget of ten minutes would be too short to run every workload.
"""
EPISODE_NODES = (3, 3, 3, 3, 5)
"""The cluster sizes for runs that consist of episodes. All are odd.

With an even number of nodes, any two minimal majorities share two nodes, so one node's mistake would be hidden by the
other.
"""
SERVICE_KINDS = (Kill.name, Pause.name, IsolateLeader.name)
"""The kinds of faults for a run with services. None changes a clock, which would disable the checks of locks."""
REPLIES_RUN_S = 47.0
"""The length of a run that fails replies. On two cores, its last trial begins after about 35 s."""
LEFT_OUT_EVERY = 4
"""A workload that can run alongside the main workload is left out of one in this many runs."""
IDLE_EVERY = 4
"""One in so many runs on dkv ends with an idle phase."""


class Focus(StrEnum):
    """The one subject that a focused run of ``chaos --budget`` tests.

    A focused run has no additional workloads and no optional features.
    """

    EPISODES = "episodes"
    """The run interrupts Raft activities, such as elections, and checks that a majority serves while the
    faults last.
    """
    STORAGE = "storage"
    """Power losses with slow disks, and damage to each type of file."""
    LATENCY = "latency"
    """Long round trips, so that rounds of replication and of reads overlap."""
    SERVICES = "services"
    """Both Python clients are used as a service uses them. Their own links fail, and the nodes have few faults."""
    REPLIES = "replies"
    """Each reply to the Python clients fails in turn. By default the nodes have no faults, which waste trials."""


FOCUS_CYCLE = (
    *(None, None, Focus.EPISODES),
    *(None, Focus.STORAGE, Focus.EPISODES),
    *(None, None, Focus.SERVICES, Focus.SERVICES),
    *(None, Focus.LATENCY, Focus.REPLIES),
    *(None, None, Focus.EPISODES),
)
"""The repeating sequence that gives each run of ``chaos --budget`` its ``Focus``. None means a mix of features.

The sequence begins with two mixed runs, so that even a short time budget includes the workload ``owners`` and the
faults in FIRST_KINDS. The two runs with services take the time of one run of episodes, and so does the run that fails
replies, because the mixed runs are just enough for all workloads and most kinds of faults.
"""


@dataclass(frozen=True, slots=True)
class Size:
    """The numbers of a cluster's nodes, groups and replicas."""

    nodes: int
    layout: Layout

    @property
    def is_sharded(self) -> bool:
        return self.layout.groups_min > 1


@dataclass(frozen=True, kw_only=True)
class Fixed:
    """The options that the user has set on the command line, which apply to every run of ``chaos --budget``.

    An option that is None, or a flag that is False, was not set. The ``Dealer`` chooses its value for each run.
    """

    duration_s: float | None
    every_s: float | None
    lasting_s: float | None
    rate: float | None
    clients: int | None
    backups: int | None
    rough_callers: bool | None
    tls: bool
    tokens: bool
    production: bool
    round_trip_s: float | None
    flush_s: float | None


@dataclass(frozen=True, kw_only=True)
class Offer:
    """The cluster sizes, workloads and faults from which the ``Dealer`` may choose for each run.

    ``kinds`` returns the possible kinds of faults for a cluster size and a run's seed.
    """

    sizes: Sequence[Size]
    workloads: Sequence[str]
    kinds: Callable[[Size, int], Sequence[str]]
    fixed: Fixed
    is_dkv: bool
    elects_by_majority: bool = False
    """Whether the system promises to keep serving requests as long as a majority of its nodes is available."""
    has_only_episodes: bool = False
    has_chosen_faults: bool = False
    """Whether the user has passed ``--faults``."""

    def episode_kinds(self, size: Size, seed: int) -> tuple[str, ...]:
        """Return the kinds of faults that a run of episodes (steps that interrupt Raft activities) may use.

        The result is empty if the system, the cluster size or the user's options rule out episodes.
        """
        voters = min(size.nodes, size.layout.replicas or size.nodes)
        is_paced = self.fixed.every_s or self.fixed.lasting_s
        if not self.elects_by_majority or is_paced or not ClusterShape(voters).spare:
            return ()
        return step_drawing.usable(self.kinds(size, seed), is_dkv=self.is_dkv)


@dataclass(frozen=True, kw_only=True)
class Deal:
    """The configuration that the ``Dealer`` has chosen for one run.

    ``beside`` are the workloads that run alongside ``workload``. ``kinds`` are the kinds of faults, with the highest
    priority first.
    """

    seed: int
    size: Size
    workload: str
    beside: tuple[str, ...]
    kinds: tuple[str, ...]
    duration_s: float
    rate: float
    clients: int
    settings: Mapping[str, int]
    backups: int
    is_two_phase: bool
    """Whether the workload has transactions across groups."""
    rough_callers: bool
    tls: bool
    tokens: bool
    production: bool
    round_trip_s: float | None
    flush_s: float | None
    first_turns: Mapping[str, int]
    """For each kind of fault, the start value of its ``turn`` counter in this run.

    ``draw_in_turn`` uses that counter to cycle through the fault's target roles and variants.
    """
    idle_faults: tuple[str, ...] | None
    """The kinds of faults to inject during the idle phase at the end of the run, or None if there is no such phase."""
    short_history: bool = False
    """Whether the nodes keep so few changes for watches that mirrors must scan again."""
    focus: Focus | None = None

    @property
    def node_options(self) -> dict[str, Any]:
        """The choices that are fields of a ``ClusterSpec``."""
        names = ("tls", "tokens", "production", "round_trip_s", "flush_s")
        return {"layout": self.size.layout} | {name: getattr(self, name) for name in names}

    def __str__(self) -> str:
        load = [f"{self.rate:g}/s"] if self.rate else []
        words = ["+".join((self.workload, *self.beside)), *load, counted(self.size.nodes, "node")]
        conditions = conditions_in(self.node_options)
        features = {
            f"{self.size.layout.groups} groups": self.size.is_sharded,
            "rough": self.rough_callers,
            "TLS": self.tls,
            "tokens": self.tokens,
            "backups": self.backups,
            conditions: conditions,
            "idle phase": self.idle_faults is not None,
            "short history": self.short_history,
            f"focus on {self.focus}": self.focus,
        }
        return ", ".join([*words, *(word for word, is_on in features.items() if is_on)])


class Dealer:
    """Chooses the configuration of each run of ``chaos --budget``.

    ``deal`` returns the next configuration. After the run, call ``report`` with the faults that had an effect.
    """

    def __init__(self, offer: Offer, seed: int) -> None:
        self.seed = seed
        self._offer = offer
        self._fixed = offer.fixed
        self._rng = random.Random(f"dkv-budget {seed}")
        self._runs = Counter[str]()
        """For each workload, the number of runs for which it was chosen."""
        self._deals = 0
        self._idle_phases = 0
        """The number of idle phases with faults. The first, and every second one from there, restarts all nodes."""
        self._shared: set[str] = set()
        """The workloads that have already been run as an additional workload, alongside a run's main workload."""
        self._fired = Counter[str]()
        self._missed = Counter[str]()
        self._waiting: dict[str, list[int]] = {}
        """The state of ``_in_turn``, which draws choices without replacement.

        For each ``topic``, it holds the indexes of the choices that have not been drawn yet.
        """

    @property
    def next_seed(self) -> int:
        """The seed of the next run: the overall seed times 1000, plus the run's number."""
        return self.seed * 1000 + self._deals + 1

    @property
    def shortest_s(self) -> float:
        """The minimum duration of a run that ``deal`` can return."""
        return self._fixed.duration_s or RUN_S_MIN + (self._fixed.every_s or self._fixed.lasting_s or 0.0)

    def deal(self, longest_s: float) -> Deal:
        """Choose the configuration of the next run. The run will last at most ``longest_s``."""
        size = min(self._offer.sizes, key=lambda size: (size.is_sharded, size.nodes))
        focus = self._focus(size)
        if focus is None:
            deal = self._mixed(longest_s)
        elif focus is Focus.EPISODES:
            deal = self._with_episodes(longest_s)
        elif focus is Focus.SERVICES:
            deal = self._with_services(size, longest_s)
        elif focus is Focus.REPLIES:
            deal = self._with_replies(size, longest_s)
        else:
            deal = self._focused(focus, size, longest_s)
        self._deals += 1
        return deal

    def _mixed(self, longest_s: float) -> Deal:
        """Choose a run without a ``Focus``, which has a random subset of the additional workloads and optional
        features.
        """
        fixed = self._fixed
        is_dkv = self._offer.is_dkv
        seed = self.next_seed
        workload = self._workload()
        size, kinds = self._size_and_kinds(workload, seed)
        # Transactions across groups, TLS and a heavy workload each cost so much that two of them leave few successes.
        is_two_phase = size.is_sharded and workload.calls is Calls.TRANSACTIONS
        security = self._in_turn("security", SECURITY) if is_dkv else ""
        if is_two_phase and security:
            security = "tokens"
        beside = self._beside(workload, size, has_room=not is_two_phase and security in ("", "tokens"))
        duration_s = self._usual_s(longest_s)
        if self._strands((workload.name, *beside), kinds, longest_s):
            duration_s = STRANDING_RUN_S
            kinds = [IsolateFollower.name]
        kinds = self._few(kinds, workload, size)
        tls = fixed.tls or security == "tls"
        production = fixed.production or security == "production"
        round_trip_s, flush_s = self._in_turn("delays", DELAYS_S) if is_dkv and not is_two_phase else (None, None)
        is_crowded = tls or production or (is_two_phase and workload is LIST_APPEND)
        is_quick = is_dkv and not (is_crowded or is_two_phase)
        rate = fixed.rate or (self._in_turn("rate", DKV_RATES) if is_quick else LOW_RATE)
        # Rough callers are only a quarter of the clients, so a workload loses little if its first runs have them.
        is_rough = is_dkv and (self._runs[workload.name] == 0 or self._once_in(2, "rough"))
        self._runs[workload.name] += 1
        return Deal(
            seed=seed,
            size=size,
            workload=workload.name,
            beside=beside,
            kinds=tuple(kinds),
            duration_s=duration_s,
            rate=rate,
            clients=fixed.clients or (FEW_CLIENTS if is_crowded and not fixed.rate else clients_for(rate)),
            settings=self._settings(kinds) if is_dkv else {},
            backups=int(is_dkv and self._once_in(3, "backups")) if fixed.backups is None else fixed.backups,
            rough_callers=is_rough if fixed.rough_callers is None else fixed.rough_callers,
            is_two_phase=is_two_phase,
            tls=tls,
            tokens=fixed.tokens or security == "tokens",
            production=production,
            round_trip_s=round_trip_s if fixed.round_trip_s is None else fixed.round_trip_s,
            flush_s=flush_s if fixed.flush_s is None else fixed.flush_s,
            first_turns=self._first_turns(kinds),
            idle_faults=self._idle_faults(size),
        )

    def _focus(self, size: Size) -> Focus | None:
        """Return the single subject (``Focus``) that the next run should test, or None for a run with mixed features.

        The result is also None if the user's options or the system rule out the subject that is due.
        """
        if self._offer.has_only_episodes:
            return Focus.EPISODES
        if self._offer.workloads[0] == SERVICE.name:
            return Focus.SERVICES
        if self._offer.workloads[0] == REPLIES.name:
            return Focus.REPLIES
        focus = FOCUS_CYCLE[self._deals % len(FOCUS_CYCLE)]
        if focus is Focus.REPLIES and REPLIES.name not in self._offer.workloads:
            focus = Focus.EPISODES
        if focus is None or REGISTER.name not in self._offer.workloads:
            return None
        is_dkv = self._offer.is_dkv
        kinds = self._offer.kinds(size, self.next_seed)
        is_possible = {
            Focus.EPISODES: bool(self._offer.episode_kinds(size, self.next_seed)),
            Focus.STORAGE: is_dkv and any(kind in kinds for kind in STORAGE_KINDS),
            Focus.LATENCY: is_dkv and self._fixed.round_trip_s != 0,
            Focus.SERVICES: SERVICE.name in self._offer.workloads,
            Focus.REPLIES: True,
        }
        return focus if is_possible[focus] else None

    def _with_episodes(self, longest_s: float) -> Deal:
        """Choose a run that consists of episodes (steps that interrupt Raft activities).

        It has no load besides the episodes' own requests, unless the user has asked for load.
        """
        fixed = self._fixed
        nodes = self._in_turn("nodes of episodes", EPISODE_NODES)
        size = min(self._offer.sizes, key=lambda size: (size.is_sharded, abs(size.nodes - nodes)))
        is_register = REGISTER.name in self._offer.workloads
        rate = fixed.rate or (LOW_RATE if fixed.clients or fixed.rough_callers or not is_register else 0.0)
        return replace(
            self._plain(size, self._offer.episode_kinds(size, self.next_seed), rate),
            workload=REGISTER.name if is_register else self._offer.workloads[0],
            duration_s=fixed.duration_s or min(longest_s, EPISODES_RUN_S),
            focus=Focus.EPISODES,
        )

    def _with_services(self, size: Size, longest_s: float) -> Deal:
        """Choose a run with services. Every second one has a short history."""
        allowed = self._offer.kinds(size, self.next_seed)
        kinds = sorted((kind for kind in SERVICE_KINDS if kind in allowed), key=self._urgency)[:SERVICE_FAULTS]
        short_history = self._runs[SERVICE.name] % 2 == 1
        self._runs[SERVICE.name] += 1
        return replace(
            self._plain(size, kinds, self._fixed.rate or LOW_RATE),
            workload=SERVICE.name,
            duration_s=self._usual_s(longest_s),
            short_history=short_history,
            focus=Focus.SERVICES,
        )

    def _with_replies(self, size: Size, longest_s: float) -> Deal:
        """Choose a run that fails replies. Its nodes have faults only if the user chose both them and this workload."""
        has_faults = self._offer.has_chosen_faults and self._offer.workloads[0] == REPLIES.name
        kinds = self._urgent_kinds(REPLIES, size) if has_faults else []
        return replace(
            self._plain(size, kinds, self._fixed.rate or LOW_RATE),
            workload=REPLIES.name,
            settings=_needed_settings(kinds),
            duration_s=self._fixed.duration_s or min(longest_s, REPLIES_RUN_S),
            focus=Focus.REPLIES,
        )

    def _usual_s(self, longest_s: float, run_s: float = RUN_S) -> float:
        return self._fixed.duration_s or min(longest_s, self.shortest_s + run_s - RUN_S_MIN)

    def _focused(self, focus: Focus, size: Size, longest_s: float) -> Deal:
        """Choose a run that has only the faults and settings that ``focus`` needs, plus the options that the user has
        fixed.
        """
        fixed = self._fixed
        workload = REGISTER if focus is Focus.LATENCY else self._cumulative_workload()
        if focus is Focus.STORAGE:
            allowed = self._offer.kinds(size, self.next_seed)
            turns = self._storage_turns()
            kinds = [kind for kind in turns if kind in allowed]
        else:
            kinds = self._urgent_kinds(workload, size)
            turns = self._first_turns(kinds)
        round_trip_s, flush_s = REGIONS_S if focus is Focus.LATENCY else (None, None)
        is_quick = self._offer.is_dkv and not (fixed.tls or fixed.production)
        return replace(
            self._plain(size, kinds, fixed.rate or (FOCUS_RATE if is_quick else LOW_RATE)),
            workload=workload.name,
            duration_s=self._usual_s(longest_s, STORAGE_RUN_S if focus is Focus.STORAGE else RUN_S),
            first_turns=turns,
            settings=STORAGE_SETTINGS if focus is Focus.STORAGE else _needed_settings(kinds),
            round_trip_s=round_trip_s if fixed.round_trip_s is None else fixed.round_trip_s,
            flush_s=flush_s if fixed.flush_s is None else fixed.flush_s,
            idle_faults=self._idle_faults(size),
            focus=focus,
        )

    def _urgent_kinds(self, workload: Workload, size: Size) -> list[str]:
        """Choose as many of the least used kinds of faults as one run can hold."""
        allowed = self._offer.kinds(size, self.next_seed)
        shuffled = self._rng.sample(allowed, len(allowed))
        return self._few(sorted(shuffled, key=self._urgency), workload, size)

    def _storage_turns(self) -> dict[str, int]:
        """Return the kinds of faults for a run that focuses on storage, in the order in which they are injected.

        Each kind is mapped to the number (``turn``) that selects its variant. The numbers are chosen so that each type
        of file is damaged once. A checkpoint is damaged last, because early in a run the nodes have none.
        """
        first_turn = self.next_seed * len(PREFERRED_FILES) + PREFERRED_FILES.index(CHECKPOINT) + 1
        damaging = random.Random(f"dkv-storage {self.next_seed}").sample(DAMAGE_KINDS, len(DAMAGE_KINDS))
        damage_turns = {kind: turn for turn, kind in enumerate(damaging, first_turn)}
        return self._first_turns([SlowDiskPowerLoss.name]) | damage_turns

    def _plain(self, size: Size, kinds: Sequence[str], rate: float) -> Deal:
        """Return a run that has only the features that the user has asked for."""
        fixed = self._fixed
        return Deal(
            seed=self.next_seed,
            size=size,
            workload=REGISTER.name,
            beside=(),
            kinds=tuple(kinds),
            duration_s=RUN_S,
            rate=rate,
            clients=fixed.clients or clients_for(rate),
            settings={},
            backups=fixed.backups or 0,
            rough_callers=bool(fixed.rough_callers),
            is_two_phase=False,
            tls=fixed.tls,
            tokens=fixed.tokens,
            production=fixed.production,
            round_trip_s=fixed.round_trip_s,
            flush_s=fixed.flush_s,
            first_turns=self._first_turns(kinds),
            idle_faults=None,
        )

    def _cumulative_workload(self) -> Workload:
        """Choose a workload in which a later write cannot hide a lost write, and count this run for it.

        If no such workload is available, the register workload is chosen.
        """
        offered = [WORKLOADS[name] for name in self._offered(Turn.OWN_RUN)]
        names = [each.name for each in offered if each.calls is Calls.PLAIN and not each.is_on_registers]
        workload = self._least_run(names or [REGISTER.name])
        self._runs[workload.name] += 1
        return workload

    def _least_run(self, names: Sequence[str]) -> Workload:
        shuffled = self._rng.sample(names, len(names))
        return WORKLOADS[min(shuffled, key=lambda name: self._runs[name])]

    def _first_turns(self, kinds: Sequence[str]) -> dict[str, int]:
        """Return, for each kind of fault, the start value of its ``turn`` counter in the next run.

        The counter selects a fault's target role and variant. Kinds that are next to each other in the catalog get
        different start values, so that similar kinds hit different targets.
        """
        return {kind: self.seed + [*KINDS].index(kind) + self._fired[kind] for kind in kinds}

    def _idle_faults(self, size: Size) -> tuple[str, ...] | None:
        if not self._offer.is_dkv or not self._once_in(IDLE_EVERY, f"idle {size.is_sharded}"):
            return None
        # A sharded cluster places its leaders by itself, and would undo the phase's transfer.
        if size.is_sharded:
            return ()
        self._idle_phases += 1
        wanted = (IsolateLeader.name, KillAll.name) if self._idle_phases % 2 else (IsolateLeader.name,)
        return tuple(kind for kind in wanted if kind in self._offer.kinds(size, self.next_seed))

    def slower(self, deal: Deal, in_doubt: Collection[str]) -> Deal:
        """Return a copy of the run configuration ``deal`` with less load, for retrying a run that got no verdict.

        Additional workloads that set their own request rate are dropped, unless they are in ``in_doubt``, the workloads
        whose checks were inconclusive. Without those, a node that never answers their requests would pass the retry.
        """
        dropped = set(self._offered(Turn.BESIDE_SOME)).difference(in_doubt)
        return replace(
            deal,
            rate=self._fixed.rate or deal.rate / SLOWER,
            clients=self._fixed.clients or FEW_CLIENTS,
            beside=tuple(name for name in deal.beside if name not in dropped),
        )

    def report(self, deal: Deal, fired: Collection[str]) -> None:
        """Record which kinds of faults had an effect (``fired``) in a run that got a verdict.

        Kinds that were planned for the run but had no effect keep their priority, so later runs try them again.
        """
        for kind in deal.kinds:
            (self._fired if kind in fired else self._missed)[kind] += 1

    def _in_turn[T](self, topic: str, choices: Sequence[T]) -> T:
        """Draw one of ``choices`` without replacement: for the same ``topic``, no choice repeats until all
        were drawn.
        """
        if not self._waiting.get(topic):
            self._waiting[topic] = self._rng.sample(range(len(choices)), len(choices))
        return choices[self._waiting[topic].pop()]

    def _once_in(self, times: int, topic: str) -> bool:
        return self._in_turn(topic, range(times)) == 0

    def _offered(self, turn: Turn) -> list[str]:
        return [name for name in self._offer.workloads if WORKLOADS[name].turn is turn]

    def _workload(self) -> Workload:
        """Choose the main workload of the next run.

        The first run always uses the register workload, because its violations are the easiest to understand.
        """
        names = self._offered(Turn.OWN_RUN) or self._offer.workloads[:1]
        if REGISTER.name in names and not self._runs:
            return REGISTER
        return self._least_run(names)

    def _beside(self, workload: Workload, size: Size, *, has_room: bool) -> tuple[str, ...]:
        """Choose the additional workloads that run alongside the main ``workload``.

        If ``has_room`` is true, the run can afford one CPU-heavy workload. Normally every second such run gets one. But
        from the third run on, any heavy workload that has not run yet is added at the first opportunity, so that it
        runs before the time budget ends.
        """
        names = self._offered(Turn.BESIDE_ALL)
        if workload.is_on_registers:
            names += self._offered(Turn.BESIDE_REGISTERS)
        names = [name for name in names if not self._leaves_out(name)]
        heavy = self._offered(Turn.BESIDE_SOME)
        overdue = [name for name in heavy if name not in self._shared] if self._deals >= 2 else []
        if overdue and has_room:
            names.append(overdue[0])
        elif heavy and has_room and self._once_in(2, f"beside {size.is_sharded}"):
            names.append(self._in_turn(f"heavy {size.is_sharded}", heavy))
        self._shared.update(names)
        return tuple(name for name in names if name != workload.name)

    def _leaves_out(self, workload: str) -> bool:
        """Decide whether to leave this additional workload out of the next run.

        A workload is never left out before it has run once, so that even a short time budget includes it.
        """
        return workload in self._shared and self._once_in(LEFT_OUT_EVERY, f"without {workload}")

    def _size_and_kinds(self, workload: Workload, seed: int) -> tuple[Size, list[str]]:
        """Choose the cluster size for the next run, such that the highest-priority kind of fault can be injected.

        Return that size, and all kinds of faults that are possible at that size, highest priority first.
        """
        is_sharded = self._is_sharded(workload)
        sizes = [size for size in self._offer.sizes if size.is_sharded == is_sharded] or [*self._offer.sizes]
        allowed = {size: self._offer.kinds(size, seed) for size in sizes}
        kinds = [kind for kind in KINDS if any(kind in its for its in allowed.values())]
        self._rng.shuffle(kinds)
        kinds.sort(key=self._urgency)
        of_shards = [kind for kind in kinds if KINDS[kind].family is Family.SHARDS and kind != MoveSlots.name]
        kinds.sort(key=lambda kind: (not self._is_first(kind), kind not in of_shards[:SHARD_KINDS]))
        for kind in kinds[:SHARD_KINDS]:
            sizes = [size for size in sizes if kind in allowed[size]] or sizes
        # Most clusters are small: they start sooner, and have fewer sound nodes to hide a node's mistake.
        nodes = self._in_turn("nodes", (3, 3, 3, 3, 4, 5))
        self._rng.shuffle(sizes)
        size = min(sizes, key=lambda size: abs(size.nodes - nodes))
        return size, [kind for kind in kinds if kind in allowed[size]]

    def _is_sharded(self, workload: Workload) -> bool:
        """Decide whether the next run of this workload uses a sharded cluster.

        Every second run is sharded if the workload's transactions or watches span Raft groups, and every third run
        otherwise.
        """
        if not self._runs:
            return False
        if workload.calls is Calls.TRANSACTIONS or workload is REGISTER:
            return self._once_in(2, f"sharded {workload.name}")
        return self._once_in(3, "sharded")

    def _urgency(self, kind: str) -> tuple[int, int]:
        """Return the sort key that orders kinds of faults by their priority for the next run.

        The least used kinds come first. Among equally used kinds that have never had an effect, those with more
        ineffective attempts come first.
        """
        turns, misses = divmod(self._missed[kind], MISSES_PER_TURN)
        return self._fired[kind] + turns, 0 if self._fired[kind] else -misses

    def _is_first(self, kind: str) -> bool:
        return kind in FIRST_KINDS and self._urgency(kind)[0] == 0

    def _strands(self, workloads: Collection[str], kinds: Collection[str], longest_s: float) -> bool:
        """Decide whether the next run's only fault is one long isolation of a node that a watcher is connected to.

        That is the case in one of five runs that have watchers.
        """
        if WATCH.name not in workloads or IsolateFollower.name not in kinds or any(map(self._is_first, kinds)):
            return False
        is_timed = self._fixed.duration_s or self._fixed.every_s or self._fixed.lasting_s
        return self._once_in(5, "stranding") and not is_timed and longest_s >= STRANDING_RUN_S

    def _few(self, kinds: Sequence[str], workload: Workload, size: Size) -> list[str]:
        """Select, in the order of priority, as many of ``kinds`` as one run can hold.

        The lock workload always gets the fault ``pause``, and a sharded cluster always gets ``move-slots``.
        """
        cluster = ClusterShape(size.nodes)
        forced = [kind for kind in kinds if kind == MoveSlots.name or (kind == Pause.name and workload is LOCK)]
        harsh: list[str] = []
        mild: list[str] = []
        for name in kinds:
            kind = KINDS[name]
            would_wait = kind.awaits_join and any(KINDS[other].awaits_join for other in harsh + mild)
            if name in forced or would_wait:
                continue
            is_harsh = kind.lost(kind.vary(kind.draw(self._rng, cluster), 0), cluster) > 0
            if is_harsh and len(harsh) < HARSH_KINDS:
                harsh.append(name)
            elif not is_harsh and len(mild) < MILD_KINDS:
                mild.append(name)
        return [name for name in kinds if name in harsh + mild] + forced

    def _settings(self, kinds: Collection[str]) -> dict[str, int]:
        drawn = {name: self._in_turn(name, choices) for name, choices in SETTINGS.items()}
        return {name: value for name, value in drawn.items() if value is not None} | _needed_settings(kinds)


def _needed_settings(kinds: Collection[str]) -> dict[str, int]:
    needs_snapshots = KillAtInstall.name in kinds or Add.name in kinds
    return dict(SNAPSHOT_SETTINGS) if needs_snapshots else {}
