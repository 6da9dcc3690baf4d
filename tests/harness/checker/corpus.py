"""Public histories with known verdicts. They are other people's files, so they lie beside the checkout.

They are test data of Porcupine (https://github.com/anishathalye/porcupine, MIT licence). ``jepsen/`` has logs of
Jepsen's tests of etcd, by way of Horn and Kroening's paper "Faster linearizability checking via P-compositionality";
``kv/`` has histories of a key-value store with get, put and append. The verdicts are Porcupine's.
"""

from pathlib import Path

CORPUS = Path(__file__).parents[4] / "shared" / "corpus"
MISSING = "the public histories are missing: copy Porcupine's folder test_data to ../shared/corpus"

_LINEARIZABLE_LOGS = {2, 18, 38, 48, 56, 76, 80, 92, 98, 100, 102}
IS_LINEARIZABLE = {
    **{f"jepsen/etcd_{number:03}.log": number in _LINEARIZABLE_LOGS for number in range(0, 103, 2)},
    **{f"kv/{name}.txt": name.endswith("ok") for name in ("c01-bad", "c01-ok", "c10-bad", "c10-ok")},
}
