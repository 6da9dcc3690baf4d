"""The pure parts of the workload ``replies``: its trials, its judges, and when it trusts the machine's speed."""

import pytest
from dkv_harness.errors import UsageError
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.replies import judges
from dkv_harness.workloads.owners.replies.bench import Findings
from dkv_harness.workloads.owners.replies.programs import PROGRAMS
from dkv_harness.workloads.owners.replies.pulse import Pulse
from dkv_harness.workloads.owners.replies.trials import Trial, clean_trials

from dkv.errors import NoLeader, UnknownOutcome

UNKNOWN = UnknownOutcome("")
REFUSED = NoLeader("")


def test_a_reply_is_cut_and_is_late_and_lost_briefly_and_beyond_each_limit():
    names = [
        trial.name.removeprefix("Client/ephemeral/2/") for trial in Trial("Client", PROGRAMS["ephemeral"]).failing(2)
    ]
    assert names == [
        "cut",
        *(f"{fate}/{lasts}" for fate in ("late", "lost") for lasts in ("0.3s", "2s", "3.5s", "4.5s")),
    ]


def test_each_trial_is_found_by_its_name():
    trials = [trial for clean in clean_trials(PROGRAMS) for trial in (clean, *clean.failing(12))]
    assert [Trial.named(trial.name, PROGRAMS) for trial in trials] == trials


@pytest.mark.parametrize(
    "name", ["", "Client", "Other/set", "Client/other", "Client/set/0/cut", "Client/set/1/lost", "Client/set/1/lost/9s"]
)
def test_an_unknown_name_of_a_trial_is_refused(name):
    with pytest.raises(UsageError, match="no trial is called"):
        Trial.named(name, PROGRAMS)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("AsyncClient/lock-waiter/2/lost/2.5s", "AsyncClient, a lock's waiter: reply 2 was lost for 2.5 s"),
        ("Client/set/1/cut", "Client, a set: reply 1 was cut in the middle"),
        ("Client/set", "Client, a set: no reply failed"),
    ],
)
def test_a_trial_says_what_it_did(name, text):
    assert str(Trial.named(name, PROGRAMS)) == text


@pytest.mark.parametrize(("result", "allowed"), [(7, [1]), (False, [1]), (UNKNOWN, [0, 1]), (REFUSED, [0])])
def test_a_write_takes_effect_as_its_result_says(result, allowed):
    assert [effects for effects in range(3) if not judges.of_effects("a write", result, effects)] == allowed


@pytest.mark.parametrize(
    ("results", "total", "objection"),
    [
        ({1: 1, 10: 1011}, 1011, ""),
        ({1: UNKNOWN, 10: 10}, 11, ""),
        ({1: UNKNOWN, 10: 10}, 10, ""),
        ({1: REFUSED, 10: 10}, 10, ""),
        ({1: 1, 10: 12}, 12, "took effect 2 times"),
        ({1: UNKNOWN}, 2, "took effect 2 times"),
        ({1: REFUSED}, 1, "took effect 1 times"),
        ({1: 1}, 1000, "took effect 0 times"),
        ({1: 1, 10: 1}, 11, "by 10 returned 1,"),
        ({1: 1, 10: 10}, 11, "by 10 returned 10,"),
        ({1: 1001}, 1, "by 1 returned 1001,"),
    ],
)
def test_a_counter_has_each_increment_once(results, total, objection):
    found = judges.of_counter(results, total)
    assert objection in found if objection else not found


@pytest.mark.parametrize(
    ("found", "is_complete", "objection"),
    [
        ("bcd", True, ""),
        ("abcd", True, ""),
        ("", False, ""),
        ("bc", False, ""),
        ("bc", True, "a scan skipped 'd'"),
        ("bd", False, "a scan skipped 'c'"),
        ("bcc", False, "a scan returned 'c' after 'c'"),
        ("bca", False, "a scan returned 'a' after 'c'"),
    ],
)
def test_a_scan_has_each_lasting_key_once_and_in_order(found, is_complete, objection):
    assert judges.of_scan(found, "bcd", is_complete=is_complete) == objection


@pytest.mark.parametrize(
    ("token", "earlier", "objection"),
    [
        (5, [], ""),
        (5, [3], ""),
        (5, [3, 7], "a block got token 5 after another got 7"),
        (5, [5], "two blocks got token 5"),
    ],
)
def test_fencing_tokens_grow_from_block_to_block(token, earlier, objection):
    assert judges.of_token(token, earlier) == objection


@pytest.mark.parametrize(
    ("beats_s", "now_s", "since_s", "is_steady"),
    [
        ([], 0.0, 0.0, False),
        ([0.0, 0.1, 0.2], 0.3, 0.05, True),
        ([0.0, 0.1, 0.2], 0.3, -1.0, False),
        ([0.0, 0.1, 0.2], 0.6, 0.05, False),
        ([0.0, 0.5, 0.6], 0.7, 0.4, False),
        ([0.0, 0.5, 0.6], 0.7, 0.55, True),
    ],
    ids=["no beat", "fast", "before the first beat", "stalled now", "stalled since", "stalled before"],
)
def test_the_machine_is_steady_only_between_fast_beats(beats_s, now_s, since_s, is_steady):
    times_s = []
    pulse = Pulse(lambda: times_s[-1])
    for beat_s in beats_s:
        times_s.append(beat_s)
        pulse.beat()
    times_s.append(now_s)
    assert pulse.is_steady_since(since_s) is is_steady


def test_the_first_violation_is_kept_although_its_exception_is_lost():
    notes = []
    findings = Findings(notes.copy)
    for sentence in ("first", "second"):
        notes.append(sentence)
        with pytest.raises(Broken):
            findings.expect(Promise.FENCING, False, sentence)
    assert str(findings.broken).endswith("first")
    assert findings.broken.evidence == ["first"]
