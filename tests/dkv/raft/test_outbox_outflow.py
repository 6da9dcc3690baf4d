"""One peer's link: which heartbeats ask for a reply, and which messages become one."""

import pytest

from dkv.raft.link_rate import LinkRate
from dkv.raft.messages import AppendEntries
from dkv.raft.outbox import Outflow, merged, size_bytes
from dkv.raft.window import Window
from tests.dkv.raft.doubles import entries_of

TERM = 4
LOG = entries_of(*[1, 1, 2, 2, 3, 3, 4, 4, 4], first=2)
"""Entries 2 .. 10."""


def append(previous, last, *, term=TERM, commit=0, quiet=False):
    """Entries ``previous + 1 .. last`` of the log."""
    previous_term = LOG[previous - 2].term if previous > 1 else 0
    return AppendEntries(term, previous, previous_term, commit, LOG[previous - 1 : last - 1], quiet)


@pytest.mark.parametrize(
    ("window_bytes", "offered", "sent"),
    [
        pytest.param(1000, append(5, 5), append(5, 5), id="a heartbeat asks for a reply"),
        pytest.param(1000, append(5, 5, commit=3), append(5, 5, commit=3, quiet=True), id="a new commit index"),
        pytest.param(1000, append(5, 8, commit=4), append(5, 8, commit=4), id="entries"),
        pytest.param(10, append(5, 8, commit=4), append(5, 5, commit=4), id="a full window always asks for a reply"),
    ],
)
def test_an_append_without_entries_requests_a_reply_only_if_the_send_window_is_full(window_bytes, offered, sent):
    flow = Outflow(Window(window_bytes, LinkRate()))
    assert flow.admit(append(1, 5), 0) == append(1, 5)
    assert flow.admit(offered, 0) == sent


@pytest.mark.parametrize(
    ("second", "bytes_max", "whole"),
    [
        pytest.param(append(5, 8, commit=7), 1000, append(1, 8, commit=7), id="it continues"),
        pytest.param(append(5, 5, commit=7), 1000, append(1, 5, commit=7), id="a heartbeat behind it"),
        pytest.param(append(5, 8), size_bytes(LOG[:7]), append(1, 8), id="just within the limit"),
        pytest.param(append(5, 8), size_bytes(LOG[:7]) - 1, None, id="beyond the limit"),
        pytest.param(append(6, 8), 1000, None, id="a gap"),
        pytest.param(append(4, 8), 1000, None, id="an overlap"),
        pytest.param(append(5, 8, term=5), 1000, None, id="another term"),
    ],
)
def test_two_appends_are_merged_only_if_the_second_continues_the_first(second, bytes_max, whole):
    assert merged(append(1, 5, commit=2), second, bytes_max) == whole
