"""What a seed decides about a world with joins and leaves."""

import random
from dataclasses import replace

from dkv.raft.options import Options
from tests.sim.shards.profile import Profile

SHARDED_EVERY = 4


class MembersProfile(Profile):
    """``nodes`` is the size around which the operator keeps the cluster. ``damage`` only selects the real files."""

    @classmethod
    def of_seed(cls, seed: int, rng: random.Random) -> Profile:
        is_sharded = seed % SHARDED_EVERY == SHARDED_EVERY - 1
        nodes = rng.choice((3, 3, 3, 4) if is_sharded else (3, 3, 3, 3, 4, 5))
        return replace(
            cls.draw(rng),
            nodes=nodes,
            groups=rng.choice((2, 2, 3)) if is_sharded else 1,
            replicas=rng.choice((3, 3, 5)),
            cluster_size=rng.choice((None, nodes)),
            failed_after_s=rng.choice((5.0, 300.0)),
            damage=not is_sharded and rng.random() < 0.3,
            kinds=("single", "single", "get", "get", "transfer"),
            bursts_per_s=rng.choice((1.0, 2.0, 6.0)),
            storm_s=3.0,
            harm=rng.choice((0.0, 0.0, 0.05)),
            copy_rows=400,
            orphaned_s=1.0,
            checkpoint_entries=rng.choice((6, 20, 1000)),
        )

    @property
    def options(self) -> Options:
        """With the product's own timeouts for joiners and for removed nodes, and snapshots of several chunks."""
        usual = Options()
        return replace(
            super().options,
            learner_patience_s=usual.learner_patience_s,
            farewell_s=usual.farewell_s,
            snapshot_chunk_bytes=1000,
        )
