"""Mutants of the history of kept keys, which only the workload ``history`` shows."""

from dkv.kv.versions import recording
from tests.zoo.mutant import Mutant, edit

KEPT_KEYS = (
    Mutant(
        "history-omits-deletions",
        "The deletion of a kept key is not recorded: nobody can tell who deleted it, or get its value back.",
        (edit(recording, "is_change", ("return old is not new", "return new is not None")),),
        faults="kill",
        workload="history",
    ),
    Mutant(
        "history-records-equal-sets",
        "A set of a kept key's own value is recorded: a job that repeats it pushes the real change out of the history.",
        (edit(recording, "is_change", ("isinstance(note, SparseNote)", "False")),),
        faults="kill",
        workload="history",
    ),
)
