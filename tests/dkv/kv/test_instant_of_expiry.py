"""Every way to read shows a key until the millisecond before it expires, and none at the instant of expiry.

Rows are swept later than they expire, so until then each way has to hide the row by its own comparison.
"""

import pytest

from dkv.kv.commands import Batch, Code, Command, Op, encode_batch
from dkv.kv.state_machine import KeyValue
from dkv.kv.structs import Compare, CompareTarget, Query, Relation, Transaction
from dkv.kv.transactions import command_of

KEY = "a/b"
EXPIRES_MS = 1001
ALL = Query("", "", 10, False)


def apply(machine, command, time_ms=0):
    (result,) = machine.apply(machine.applied_index + 1, encode_batch(Batch(time_ms, [command])))
    return result


def view_that_is_read_later(machine):
    view = machine.open_view()
    apply(machine, Command(Op.CLOCK, ""), 2 * EXPIRES_MS)
    return view


def compared(target, operand):
    transaction = Transaction([Compare(KEY, target, Relation.EQUAL, operand)], [], [])
    return lambda machine: apply(machine, command_of(transaction)).found


WAYS = {
    "get": lambda machine: machine.get(KEY),
    "get through the log": lambda machine: apply(machine, Command(Op.GET, KEY)).found,
    "get in a transaction": lambda machine: (
        apply(machine, command_of(Transaction([], [Command(Op.GET, KEY)]))).value[0].found
    ),
    "compared value": compared(CompareTarget.VALUE, "1"),
    "compared revision": compared(CompareTarget.REVISION, 1),
    "page": lambda machine: machine.page(ALL).rows,
    "stored page": lambda machine: (machine.stored_page(ALL) or machine.page(ALL)).rows,
    "page of keys": lambda machine: machine.page(Query("", "", 10, True)).rows,
    "page of folders": lambda machine: machine.page(Query("", "", 10, True, "/")).rows,
    "page of a snapshot": lambda machine: machine.page(ALL, view_that_is_read_later(machine)).rows,
    "count": lambda machine: machine.count_from("", "")[0],
    "count of a snapshot": lambda machine: machine.count_from("", "", view_that_is_read_later(machine))[0],
    "set": lambda machine: apply(machine, Command(Op.SET, KEY, "2")).found,
    "set if absent": lambda machine: apply(machine, Command(Op.SET, KEY, "2", cas=0)).code is Code.CAS_MISMATCH,
    "set that keeps the ttl": lambda machine: apply(machine, Command(Op.SET_KEEPING_TTL, KEY, "2")).found,
    "increment": lambda machine: apply(machine, Command(Op.INCR, KEY, "1")).value == 2,
    "renewal": lambda machine: apply(machine, Command(Op.RENEW, KEY, ttl_ms=5)).found,
    "delete": lambda machine: apply(machine, Command(Op.DELETE, KEY)).found,
    "delete of a prefix": lambda machine: apply(machine, Command(Op.DELETE_PREFIX, "a")).found,
}


@pytest.mark.parametrize("way", WAYS)
def test_a_key_is_gone_at_the_instant_at_which_it_expires(way):
    shown = []
    for now_ms in (EXPIRES_MS - 1, EXPIRES_MS, EXPIRES_MS + 1):
        machine = KeyValue()
        apply(machine, Command(Op.SET, KEY, "1", ttl_ms=EXPIRES_MS))
        apply(machine, Command(Op.CLOCK, ""), now_ms)
        assert machine.stored_bytes(KEY), "the row was swept, so no comparison is tried"
        shown.append(bool(WAYS[way](machine)))
    assert shown == [True, False, False]
