"""A reply for a lease that has ended, or that belongs to another process, changes nothing and sends nothing."""

import math
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

import dkv
from dkv.client.locking.ephemeral import Registration, _KeyLease
from dkv.client.locking.lease_states import CHANGES, Event, Record, State
from dkv.client.locking.locks import drive
from dkv.client.locking.renewals import Renewals, Runner
from dkv.client.requests.protocol import Answer
from dkv.errors import CasMismatch
from tests.dkv.client.pretended_fork import as_child


@pytest.mark.parametrize("state", State)
@pytest.mark.parametrize("event", Event)
def test_no_event_revives_a_lease_and_only_an_unconfirmed_one_is_sent_again(state, event):
    record = Record(0.0, state, late_at=1.0 if state.is_unconfirmed else math.inf)
    assert record.change(event) == (event in CHANGES[state])
    assert state.is_live or record.state is state
    assert record.state.is_unconfirmed or record.late_at == math.inf
    assert record.state is State.LOST or event is not Event.EXPIRED or state is State.ENDED


def test_the_manual_shows_the_table_of_changes():
    page = (Path(dkv.__file__).parent / "docs/internals/client.md").read_text()
    shown = {}
    for state, *cells in re.findall(r"^\| `([A-Z_]+)` \|[^|]*" + r"\|([^|]*)" * len(Event), page, re.MULTILINE):
        names = [cell.strip(" `") for cell in cells]
        shown[State[state]] = {event: State[name] for event, name in zip(Event, names, strict=True) if name}
    assert shown == CHANGES


@pytest.mark.parametrize("end", ["block", "fork"])
@pytest.mark.parametrize("found", [0, 9], ids=["key is gone", "key was set again"])
def test_a_reply_that_comes_after_the_end_neither_sets_the_key_nor_loses_it(end, found):
    registration = Registration("k", "v", 10.0)
    drive(registration.registering(5.0), lambda call, timeout_s: Answer(None, 7))
    lease = _KeyLease(registration, lambda: 0.0, 0.0, None, None, None)
    renewals = Renewals(None, lambda: 0.0)
    sent = []

    def run(call, timeout_s):
        sent.append(call.is_wanted())
        if end == "fork":
            stack.enter_context(as_child())
        else:
            renewals.discard(lease)
        sent.append(call.is_wanted())
        error = CasMismatch("No.")
        error.details["revision"] = found
        raise error

    renewals._runner, renewals._records[lease] = Runner(run), Record(0.0)
    renewals._enqueue(lease, renewals._runner, 0.0)
    with ExitStack() as stack:
        renewals._renew([lease])
    assert sent == [True, False]
    assert (registration.revision, registration.is_lost) == (7, False)
