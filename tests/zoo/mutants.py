"""All mutants of our node by name: what the testbed must be able to find."""

from tests.zoo.assorted import ASSORTED
from tests.zoo.backups import BACKUPS
from tests.zoo.blind_spots import BLIND_SPOTS
from tests.zoo.callers import CALLERS
from tests.zoo.consensus import CONSENSUS
from tests.zoo.counts import COUNTS
from tests.zoo.expiries import EXPIRIES
from tests.zoo.kept_keys import KEPT_KEYS
from tests.zoo.pipelines import PIPELINES
from tests.zoo.promises import PROMISES
from tests.zoo.reported import REPORTED
from tests.zoo.reported_again import REPORTED_AGAIN
from tests.zoo.serving import SERVING
from tests.zoo.shards import SHARDS
from tests.zoo.storage import STORAGE
from tests.zoo.unlucky_moments import UNLUCKY_MOMENTS
from tests.zoo.watches import WATCHES
from tests.zoo.watches_and_locks import WATCHES_AND_LOCKS

MUTANTS = {
    mutant.name: mutant
    for mutants in (
        *(STORAGE, CONSENSUS, SERVING, WATCHES, PIPELINES, BACKUPS),
        *(SHARDS, CALLERS, COUNTS, EXPIRIES, KEPT_KEYS),
    )
    for mutant in mutants
}

SETS = {
    "assorted": ASSORTED,
    "promises": PROMISES,
    "blind-spots": BLIND_SPOTS,
    "reported": REPORTED,
    "reported-again": REPORTED_AGAIN,
    "watches-and-locks": WATCHES_AND_LOCKS,
    "unlucky-moments": UNLUCKY_MOMENTS,
}
"""Further mutants, for which no options are chosen. A node can carry a whole set."""
SCORED = {name: mutant for mutants in SETS.values() for name, mutant in mutants.items()}
