"""Readers from the first word to the applied index, as leader, as follower, and in between."""

import pytest

from dkv.errors import NoLeader, Outcome
from dkv.raft.messages import ReadIndexReply, ReadIndexRequest, ReadProbe
from dkv.raft.options import Options
from dkv.raft.read_index import FREE_ROUNDS, ROUNDS_MAX, ROUNDS_PER_TRIP, Readers, ReadRounds, RemoteReads, no_leader
from tests.dkv.raft.doubles import A, B, C, D, E, Sent, Waiter

TERM = 5
OPTIONS = Options()
RESEND_S = 2 * OPTIONS.heartbeat_s
VOTERS = (A, B, C)


@pytest.fixture
def sent():
    return Sent()


@pytest.fixture
def readers(sent):
    return Readers(A, OPTIONS, sent, first_ticket=70)


def lead(readers, commit_index=9, voters=VOTERS, now=0.0):
    readers.lead(TERM, commit_index, voters, A, now)


def test_a_leader_serves_a_read_after_confirming_its_leadership_and_applying_the_read_index(readers, sent):
    waiter = Waiter()
    readers.begin(waiter, leading=True, now=0.0)
    lead(readers)
    assert sent.take() == [(B, ReadProbe(TERM, 1)), (C, ReadProbe(TERM, 1))]
    assert readers.take_served(100) == []
    readers.confirmed(B, 1)
    lead(readers, commit_index=12)
    assert readers.take_served(8) == [], "9 is not applied yet"
    assert readers.take_served(9) == [(waiter, 9)], "the commit index of the round's start"
    assert readers.take_served(10) == []


def test_a_sole_voter_serves_a_read_without_sending_any_message(readers, sent):
    waiter = Waiter()
    readers.begin(waiter, leading=True, now=0.0)
    lead(readers, voters=(A,))
    assert (readers.take_served(9), sent) == ([(waiter, 9)], [])


def test_the_next_leadership_check_starts_as_soon_as_the_previous_one_completes(readers, sent):
    readers.begin(Waiter(), leading=True, now=0.0)
    lead(readers)
    readers.begin(Waiter(), leading=True, now=0.0)
    readers.confirmed(C, 1)
    sent.take()
    lead(readers)
    assert sent == [(B, ReadProbe(TERM, 2)), (C, ReadProbe(TERM, 2))]


def test_a_lost_probe_is_sent_again(readers, sent):
    readers.begin(Waiter(), leading=True, now=0.0)
    lead(readers)
    sent.take()
    lead(readers, now=RESEND_S * 0.9)
    assert sent == []
    lead(readers, now=RESEND_S)
    assert sent == [(B, ReadProbe(TERM, 1)), (C, ReadProbe(TERM, 1))]


def test_a_followers_read_request_shares_a_leadership_check_with_the_leaders_own_reads(readers, sent):
    waiter = Waiter()
    readers.begin(waiter, leading=True, now=0.0)
    readers.asked(D, ReadIndexRequest(TERM, 33), TERM)
    lead(readers)
    readers.confirmed(B, 1)
    sent.take()
    lead(readers)
    assert sent == [(D, ReadIndexReply(TERM, 33, 9))]
    assert readers.take_served(9) == [(waiter, 9)]


def test_a_follower_asks_the_leader_for_a_read_index_and_serves_once_it_is_applied(readers, sent):
    waiter = Waiter()
    readers.begin(waiter, leading=False, now=0.0)
    assert readers.follow(TERM, B, 0.0) == []
    assert sent == [(B, ReadIndexRequest(TERM, 71))]
    readers.answered(71, 20, 0.0)
    assert readers.take_served(19) == []
    assert readers.take_served(20) == [(waiter, 20)]


def test_a_pending_read_request_is_resent_to_a_new_leader_immediately(readers, sent):
    readers.begin(Waiter(), leading=False, now=0.0)
    readers.follow(TERM, B, 0.0)
    readers.follow(TERM + 1, C, 0.01)
    assert sent == [(B, ReadIndexRequest(TERM, 71)), (C, ReadIndexRequest(TERM + 1, 72))]
    readers.answered(71, 20, 0.0)
    assert readers.take_served(100) == []


def test_a_read_fails_if_no_leader_appears_within_the_configured_waiting_time(readers, sent):
    early, late = Waiter(), Waiter()
    readers.begin(early, leading=False, now=0.0)
    readers.follow(TERM, B, 0.0)
    readers.begin(late, leading=False, now=0.5)
    sent.take()
    assert readers.follow(TERM, None, OPTIONS.read_patience_s - 0.01) == []
    assert readers.follow(TERM, None, OPTIONS.read_patience_s) == [early]
    readers.follow(TERM + 1, C, OPTIONS.read_patience_s)
    readers.answered(72, 4, 0.0)
    assert readers.take_served(4) == [(late, 4)]


def test_a_former_leader_gets_the_index_for_its_pending_reads_from_the_new_leader(readers, sent):
    waiter = Waiter()
    readers.begin(waiter, leading=True, now=0.0)
    readers.asked(D, ReadIndexRequest(TERM, 33), TERM)
    lead(readers)
    sent.take()
    readers.deposed(0.0)
    readers.confirmed(B, 1)
    readers.follow(TERM + 1, B, 0.0)
    assert sent == [(B, ReadIndexRequest(TERM + 1, 71))]
    assert readers.take_served(100) == []
    readers.answered(71, 20, 0.0)
    assert readers.take_served(100) == [(waiter, 20)], "D asks again by itself"


def test_a_newly_elected_leader_serves_the_reads_that_were_pending_while_it_was_a_follower(readers, sent):
    asked, waiting = Waiter(), Waiter()
    readers.begin(asked, leading=False, now=0.0)
    readers.follow(TERM - 1, B, 0.0)
    readers.begin(waiting, leading=False, now=0.0)
    readers.became_leader()
    readers.answered(71, 1, 0.0)
    lead(readers)
    readers.confirmed(B, 1)
    lead(readers)
    assert readers.take_served(9) == [(asked, 9), (waiting, 9)]


def test_reads_waiting_for_an_applied_index_are_served_in_index_order(readers):
    waiters = {index: Waiter() for index in (8, 5, 6, 9)}
    for index, waiter in waiters.items():
        readers.await_applied(index, waiter)
    assert readers.take_served(8) == [(waiters[5], 5), (waiters[6], 6), (waiters[8], 8)]
    assert readers.take_served(9) == [(waiters[9], 9)]


def test_the_no_leader_error_is_retryable_with_outcome_not_applied():
    error = no_leader()
    assert isinstance(error, NoLeader)
    assert (error.outcome, error.retryable) == (Outcome.NOT_APPLIED, True)


# Rounds of the leader and questions of the followers: whom which confirmation serves, and whom it must not.


PATIENCE_S = 0.2


def rounds_with(*readers):
    rounds = ReadRounds(A)
    for reader in readers:
        rounds.begin(reader)
    return rounds


def test_a_leadership_check_serves_all_waiting_reads_at_the_commit_index_from_its_start():
    rounds = rounds_with("first", "second")
    assert rounds.next_round(7, 0.0) == 1
    rounds.confirm(B, 1)
    assert rounds.take_served(VOTERS, 0.0) == (7, ["first", "second"])
    assert rounds.idle


def test_a_read_arriving_during_a_leadership_check_waits_for_the_next_check():
    rounds = rounds_with("early")
    rounds.next_round(7, 0.0)
    rounds.begin("late")
    assert rounds.next_round(8, 0.0) is None, "one round at a time"
    rounds.confirm(B, 1)
    assert rounds.take_served(VOTERS, 0.0) == (7, ["early"])
    assert not rounds.idle
    assert rounds.next_round(9, 0.1) == 2
    rounds.confirm(B, 2)
    assert rounds.take_served(VOTERS, 0.0) == (9, ["late"])


@pytest.mark.parametrize(
    ("confirmations", "voters", "served"),
    [
        pytest.param([], (A,), True, id="a lone voter"),
        pytest.param([], VOTERS, False, id="nobody"),
        pytest.param([(B, 2)], VOTERS, True, id="two of three"),
        pytest.param([(B, 1)], VOTERS, False, id="an answer to an old round"),
        pytest.param([(B, 3)], VOTERS, False, id="an answer to no round of ours"),
        pytest.param([(D, 2), (E, 2)], VOTERS, False, id="only voters count"),
        pytest.param([(B, 2), (B, 2)], (A, B, C, D, E), False, id="one voter counts once"),
        pytest.param([(B, 2)], (B, C), False, id="we have no vote ourselves"),
    ],
)
def test_a_read_is_served_only_after_a_majority_confirms_a_leadership_check_started_for_it(
    confirmations, voters, served
):
    rounds = rounds_with("old")
    rounds.next_round(6, 0.0)
    rounds.confirm(B, 1)
    rounds.take_served(VOTERS, 0.0)
    rounds.begin("reader")
    assert rounds.next_round(7, 0.0) == 2
    for node, number in confirmations:
        rounds.confirm(node, number)
    assert rounds.take_served(voters, 0.0) == ((7, ["reader"]) if served else None)


def test_no_leadership_check_starts_without_pending_reads():
    rounds = rounds_with()
    rounds.confirm(B, 0)
    assert rounds.next_round(7, 0.0) is None
    assert rounds.resend(100.0, PATIENCE_S) is None
    assert rounds.take_served(VOTERS, 0.0) is None


def test_a_leadership_check_without_a_majority_is_resent_with_the_same_round_number():
    rounds = rounds_with("reader")
    rounds.next_round(7, 0.0)
    times = (0.1, 0.2, 0.3, 0.4)
    assert [rounds.resend(now, PATIENCE_S) for now in times] == [None, 1, None, 1]
    rounds.confirm(B, 1)
    assert rounds.take_served(VOTERS, 0.0) == (7, ["reader"])


def test_losing_leadership_cancels_the_running_leadership_check_and_returns_all_pending_reads():
    rounds = rounds_with("running")
    rounds.next_round(7, 0.0)
    rounds.begin("waiting")
    assert rounds.take_all() == ["running", "waiting"]
    assert rounds.idle
    rounds.begin("later")
    rounds.confirm(B, 1)
    assert rounds.next_round(8, 0.0) == 2, "numbers are not used again"
    rounds.confirm(B, 1)
    assert rounds.take_served(VOTERS, 0.0) is None


def remote_with(*readers, ticket=40):
    remote = RemoteReads(ticket)
    for reader in readers:
        remote.begin(reader, 0.0)
    assert remote.idle is (not readers)
    return remote


def test_one_read_index_request_serves_all_reads_that_arrived_before_it():
    remote = remote_with("first", "second")
    assert remote.next_question(0.0, PATIENCE_S) == 41
    remote.begin("late", 0.0)
    assert remote.next_question(0.1, PATIENCE_S) is None, "one question at a time"
    assert remote.answered(41, 0.0) == ["first", "second"]
    assert remote.next_question(0.1, PATIENCE_S) == 42
    assert remote.answered(42, 0.0) == ["late"]
    assert remote.idle


def test_a_resent_read_index_request_does_not_serve_reads_that_arrived_after_the_original():
    """The answer may be to the first copy, whose index can miss a write that ended before the late reader began."""
    remote = remote_with("early")
    assert remote.next_question(0.0, PATIENCE_S) == 41
    remote.begin("late", PATIENCE_S / 2)
    assert remote.next_question(PATIENCE_S, PATIENCE_S) == 41
    assert remote.answered(41, PATIENCE_S) == ["early"]
    assert remote.next_question(PATIENCE_S, PATIENCE_S) == 42
    assert remote.answered(42, PATIENCE_S) == ["late"]


@pytest.mark.parametrize("ticket", [40, 0, 1, 42])
def test_a_read_index_reply_with_the_wrong_request_number_is_ignored(ticket):
    """If numbers began at 1 in every life, a restarted follower would take an answer to its former self for its own,
    and read what is stale."""
    remote = remote_with("reader")
    remote.next_question(0.0, PATIENCE_S)
    assert remote.answered(ticket, 0.0) == []
    assert remote.answered(41, 0.0) == ["reader"]
    assert remote.answered(41, 0.0) == [], "once"


def test_a_read_index_request_is_resent_when_its_reply_is_lost():
    remote = remote_with("early")
    remote.next_question(5.0, PATIENCE_S)
    assert remote.next_question(5.1, PATIENCE_S) is None
    remote.begin("late", 5.1)
    again = remote.next_question(5.3, PATIENCE_S)
    assert again is not None
    assert "early" in remote.answered(again, 0.0)


def test_a_read_completes_even_if_the_round_trip_exceeds_the_resend_interval():
    """60 ms each way: question, probe, its reply and the answer take 240 ms, more than two heartbeats."""
    remote, under_way = remote_with("reader"), []
    for step in range(100):
        now = step * 0.02
        question = remote.next_question(now, PATIENCE_S)
        if question is not None:
            under_way.append((now + 0.24, question))
        if under_way and under_way[0][0] <= now and remote.answered(under_way.pop(0)[1], now):
            return
    raise AssertionError("two seconds, and no answer counted")


def test_a_new_leader_gets_a_new_read_request_and_the_old_leaders_reply_is_ignored():
    remote = remote_with("asked")
    remote.next_question(0.0, PATIENCE_S)
    remote.begin("waiting", 0.0)
    remote.ask_again()
    assert remote.answered(41, 0.0) == []
    assert remote.next_question(0.0, PATIENCE_S) == 42
    assert remote.answered(42, 0.0) == ["asked", "waiting"]


def test_only_reads_that_have_waited_too_long_are_expired():
    remote = RemoteReads(0)
    for time, reader in ((1.0, "old"), (2.0, "young")):
        remote.begin(reader, time)
    assert remote.take_older_than(0.9) == []
    assert remote.take_older_than(1.0) == ["old"]
    assert remote.take_older_than(1.0) == [], "once"
    assert remote.take_all() == ["young"]


def test_a_follower_that_becomes_leader_takes_over_all_reads_waiting_for_a_read_index():
    remote = remote_with("asked")
    remote.next_question(0.0, PATIENCE_S)
    remote.begin("waiting", 0.0)
    assert remote.take_all() == ["asked", "waiting"]
    assert remote.idle
    assert remote.answered(41, 0.0) == []


@pytest.mark.parametrize(
    ("requests", "has_own_reader", "is_served"),
    [
        pytest.param([(B, TERM)], False, True, id="one follower"),
        pytest.param([(B, TERM), (B, TERM)], False, True, id="the same one twice"),
        pytest.param([(B, TERM - 1)], False, False, id="of an earlier term"),
        pytest.param([(B, TERM + 1)], False, False, id="of a later term"),
        pytest.param([(D, TERM)], False, False, id="a learner"),
        pytest.param([(B, TERM), (C, TERM)], False, False, id="two followers"),
        pytest.param([(B, TERM), (C, TERM), (C, TERM)], False, False, id="two, and the second again"),
        pytest.param([(B, TERM)], True, False, id="a read at the leader, which may be younger"),
    ],
)
def test_a_followers_read_request_confirms_leadership_only_for_that_followers_read(
    readers, sent, requests, has_own_reader, is_served
):
    for ticket, (node, term) in enumerate(requests):
        readers.asked(node, ReadIndexRequest(term, ticket), TERM)
    if has_own_reader:
        readers.begin(Waiter(), leading=True, now=0.0)
    lead(readers)
    assert {type(message) for _, message in sent} == {ReadIndexReply if is_served else ReadProbe}


def test_with_five_voters_a_followers_read_needs_confirmation_from_a_third_node(readers, sent):
    voters = (A, B, C, D, E)
    readers.asked(B, ReadIndexRequest(TERM, 33), TERM)
    lead(readers, voters=voters)
    readers.confirmed(B, 1)
    sent.take()
    lead(readers, voters=voters)
    assert sent == []
    readers.confirmed(C, 1)
    lead(readers, voters=voters)
    assert sent == [(B, ReadIndexReply(TERM, 33, 9))]


class Overlapping:
    """Reads at a leader or a follower whose first round has taken ``round_trip_s``."""

    def __init__(self, leading, round_trip_s):
        self.leading = leading
        self.sent = Sent()
        self.readers = Readers(A, OPTIONS, self.sent, first_ticket=0)
        self.now = 0.0
        self.read("first")
        self.now = round_trip_s
        assert self.answer(1) == ["first"]

    def step(self):
        """Return the numbers that were sent."""
        if self.leading:
            lead(self.readers, now=self.now)
            return {message.round for _, message in self.sent.take()}
        self.readers.follow(TERM, B, self.now)
        return {message.ticket for _, message in self.sent.take()}

    def read(self, name):
        self.readers.begin(name, leading=self.leading, now=self.now)
        return self.step()

    def answer(self, number):
        if self.leading:
            self.readers.confirmed(B, number)
        else:
            self.readers.answered(number, 9, self.now)
        self.step()
        return [name for name, _ in self.readers.take_served(9)]


at_both = pytest.mark.parametrize("leading", [True, False], ids=["leader", "follower"])


@at_both
@pytest.mark.parametrize(("round_trip_s", "second"), [(0.001, set()), (0.003, {3}), (0.04, {3})])
def test_leadership_checks_overlap_only_when_the_round_trip_time_is_long(leading, round_trip_s, second):
    node = Overlapping(leading, round_trip_s)
    assert [node.read("a"), node.read("b")] == [{2}, second]


@at_both
def test_a_reply_to_a_leadership_check_also_confirms_earlier_checks_but_not_later_ones(leading):
    node = Overlapping(leading, 0.04)
    assert [node.read(name) for name in "abc"] == [{2}, {3}, {4}]
    node.now += 2 * RESEND_S
    assert node.step() == {4}, "the newest is sent again"
    assert node.read("d") == {5}
    assert [node.answer(number) for number in (1, 6, 3, 2, 4, 4, 5)] == [[], [], ["a", "b"], [], ["c"], [], ["d"]]


@at_both
def test_overlapping_leadership_checks_are_limited_in_rate_and_number(leading):
    node = Overlapping(leading, 0.04)
    assert all(node.read("free") for _ in range(FREE_ROUNDS))
    assert not node.read("spaced")
    due = node.readers.next_timer() if leading else node.readers.next_question_at()
    assert due == node.now + 0.04 / ROUNDS_PER_TRIP
    node.now = due
    numbers = node.step()
    assert numbers == {FREE_ROUNDS + 2}
    for _ in range(2 * ROUNDS_MAX):
        node.now += 0.01
        numbers |= node.read("unanswered")
    assert max(numbers) == 1 + ROUNDS_MAX


def test_a_followers_read_request_is_answered_without_confirming_the_leaders_own_pending_read():
    node = Overlapping(True, 0.04)
    node.read("own")
    node.readers.asked(C, ReadIndexRequest(TERM, 33), TERM)
    assert not node.readers.lacks_majority(VOTERS), "the host must not wait for a probe's answer"
    lead(node.readers, now=node.now)
    assert node.sent == [(C, ReadIndexReply(TERM, 33, 9))]
    assert node.readers.take_served(9) == []
