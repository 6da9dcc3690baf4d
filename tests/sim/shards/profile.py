"""What a seed decides before its world begins. Limits are small, so that a few keys reach all of them."""

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pysyncobj.syncobj

from dkv.config import AutopilotOptions, Config
from dkv.kv import id_runs, idempotency, rows
from dkv.kv.sharded import migration
from dkv.kv.state_machine import KeyValue
from dkv.node import wiring
from dkv.node.memory_parts import MemoryParts
from dkv.placement import flapping
from dkv.raft import pysyncobj_engine, waiters
from dkv.raft.options import Options
from dkv.runtime import linux
from dkv.sharding import balancer, reconciler, routing, scans
from dkv.watch import mirrors
from tests.sim.files import DIRECTORY
from tests.sim.shards.clients import KINDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """``change``: what happens to the cluster once. ``blows``: misfortunes at random times."""

    nodes: int
    groups: int
    replicas: int
    balance: bool
    is_watched: bool
    change: str
    kinds: tuple[str, ...]
    blows: int
    harm: float
    delay_s: float
    copy_rows: int
    orphaned_s: float
    checkpoint_entries: int
    storm_s: float
    bursts_per_s: float = 10.0
    failed_after_s: float = 2.0
    cluster_size: int | None = None
    on_cut_link: str = "transfer"
    on_slow_leader: str = "transfer"
    damage: bool = False
    ids_max: int | None = None
    """Of a table of ids so small that it overflows. Calls then carry marks, and batches have numbered ids."""
    has_transient_ids: bool = False
    """With ``ids_max``: the ids are of the kind that a forwarding node makes."""
    keeps_history: bool = False

    @classmethod
    def draw(cls, rng: random.Random) -> Profile:
        """One world in five is large. The others are small, so that there can be many."""
        is_large = rng.random() < 0.2
        change = rng.choice(("", "join", "leave", "settings", *(["death"] if is_large else [""] * 6)))
        nodes, replicas = rng.choice(((3, 3), (4, 3), (4, 3), (5, 3)) if is_large else ((2, 1), (2, 1), (3, 1), (3, 2)))
        return cls(
            nodes=max(4, nodes) if change == "death" else nodes,
            groups=rng.choice((2, 3, 3)),
            replicas=replicas,
            storm_s=3.0 if is_large else 1.5,
            balance=rng.random() < 0.6,
            is_watched=rng.random() < 0.3,
            change=change,
            # Each world favours a few kinds of requests, so that their rare meetings are frequent in some.
            kinds=(*KINDS, *rng.sample(KINDS, 3) * 4),
            blows=rng.randint(0, 3 if is_large else 1),
            harm=rng.choice((0.0, 0.01, 0.04)),
            delay_s=rng.choice((0.002, 0.005, 0.01)),
            copy_rows=rng.choice((1, 3, 400)),
            orphaned_s=rng.choice((0.0, 0.2, 0.2, 0.6)),
            checkpoint_entries=rng.choice((15, 40)),
        )

    @property
    def options(self) -> Options:
        return Options(
            heartbeat_s=0.2,
            election_timeout_min_s=0.61,
            election_timeout_max_s=0.9,
            checkpoint_entries=self.checkpoint_entries,
            checkpoint_scaling=0,
            keep_entries=3,
            busy_rounds=3,
            snapshot_retry_s=0.3,
            learner_patience_s=3.0,
            farewell_s=1.0,
        )

    def config(self, name: str) -> Config:
        return Config(
            id=name,
            data_dir=DIRECTORY,
            gossip_profile="local",
            cluster_size=self.cluster_size,
            on_cut_link=self.on_cut_link,
            on_slow_leader=self.on_slow_leader,
            state_bytes_max=1 << 30,
            raft_options=self.options,
            autopilot=AutopilotOptions(replace_failed_after_s=self.failed_after_s),
        )

    @contextmanager
    def applied(self) -> Iterator[None]:
        """The product's constants while the world lasts."""
        constants = (
            (migration, "COPY_ROWS_MAX", self.copy_rows),
            (migration, "NAMES_MAX", 8 * self.copy_rows),
            (reconciler, "CATCH_UP_COPIES_MAX", self.copy_rows),
            (reconciler, "STEP_S", 2.0),
            (reconciler, "ORPHANED_S", self.orphaned_s),
            (reconciler, "ORPHANED_S_MAX", 2 * self.orphaned_s),
            (reconciler, "STALE_S", 0.2 + self.orphaned_s),
            (balancer, "BUSY_POLL_INTERVAL_S", 0.15),
            (balancer, "TRANSFER_PAUSE_S", 1.0),
            (flapping, "HOLD_S", 2.0),
            (routing, "PAUSE_S", 0.01),
            (routing, "PAUSE_S_MAX", 0.15),
            (mirrors, "PACE_S", 0.04),
            (scans, "SPARE_KEYS", 1),
            (waiters, "SWEEP_S", 0.05),
            (rows, "TABLES", 1),  # The order of a checkpoint's rows then does not depend on the process's hashes.
            (idempotency, "IDS_MAX", self.ids_max or idempotency.IDS_MAX),
            (id_runs, "RUN_IDS_MIN", 2),
            (KeyValue, "cleared_rows_max", 1),
            (wiring, "check_replicas", lambda storage, cluster: None),  # ``Damages`` checks the worlds with files.
            (MemoryParts, "follow", lambda self: None),  # This and the next would measure the simulator's own process.
            (linux, "scheduled_s", lambda: (0.0, 0.0)),
            (pysyncobj_engine, "check_pin", lambda: None),
            (pysyncobj.syncobj, "monotonicTime", None),
        )
        with ExitStack() as stack:
            for owner, name, value in constants:
                stack.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)
            yield
