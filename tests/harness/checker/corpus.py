"""Public histories with known verdicts. They are other people's files, so they lie beside the checkout.

They are test data of Porcupine (https://github.com/anishathalye/porcupine, MIT licence). ``jepsen/`` has logs of
Jepsen's tests of etcd, by way of Horn and Kroening's paper "Faster linearizability checking via P-compositionality";
``kv/`` has histories of a key-value store with get, put and append. ``verdicts.tsv`` has Porcupine's verdicts.
"""

from __future__ import annotations

import csv
from pathlib import Path

CORPUS = Path(__file__).parents[4] / "shared" / "corpus"
MISSING = "the public histories are not in ../shared/corpus"


def known_verdicts() -> dict[str, tuple[int, str]]:
    """File → its number of operations, and ``linearizable`` or ``NOT``. Empty where the corpus is missing."""
    if not CORPUS.exists():
        return {}
    rows = csv.DictReader((CORPUS / "verdicts.tsv").read_text().splitlines(), delimiter="\t")
    return {row["file"]: (int(row["operations"]), row["verdict"]) for row in rows}
