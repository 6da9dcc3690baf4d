"""Applies commands to the state machine of a group that a test then backs up."""

from dkv.kv.commands import Batch, encode_batch
from dkv.kv.sharded import entries

TXN = entries.TxnId("n1", 1, 1)


def apply(machine, *commands, time_ms=0):
    return machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, list(commands))))[0]
