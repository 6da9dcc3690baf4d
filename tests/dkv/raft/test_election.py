"""Standing for election and voting, message by message, beside a library that does as it is told."""

import random

import pytest

from dkv.raft.configuration import encode_change
from dkv.raft.contracts import Entry
from dkv.raft.election import QUICK_DIVISOR, QUICK_TRIES, Candidate, Elections, is_majority
from dkv.raft.guard import Guard
from dkv.raft.membership_change import Learners
from dkv.raft.messages import HigherTerm, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from dkv.raft.options import Options
from tests.dkv.raft.doubles import A, B, C, D, E, FakeLibrary, Sent, log_of

TERM = 3
OPTIONS = Options()


class Stand:
    """A, with a log of two entries of terms 2 and 3; ``up``: it has a link to somebody."""

    def __init__(self, voters=(A, B, C), *, leader=None):
        self.time, self.up, self.sent = 100.0, True, Sent()
        self.log = log_of(2, TERM, voters=voters)
        self.library = FakeLibrary(A, term=TERM, leader=leader)
        self.learners = Learners(self.library, lambda node: False)
        self.candidate = Candidate(
            me=A,
            log=self.log,
            library=self.library,
            learners=self.learners,
            guard=Guard(A),
            clock=self,
            rng=random.Random(1),
            options=OPTIONS,
            is_connected=lambda: self.up,
            send=self.sent,
        )
        self.elections = self.candidate.elections

    def now(self):
        return self.time

    def step(self, *, slept_s=0.0):
        self.candidate.step(self.time, self.time - slept_s)
        return self.library.take_calls()

    def step_when_due(self):
        self.time = self.elections.deadline
        return self.step()


PRE_VOTE = PreVote(TERM, TERM + 1, 3, TERM)


def test_an_election_timeout_sends_pre_vote_requests_instead_of_starting_an_election():
    stand = Stand()
    assert stand.step_when_due() == []
    assert stand.sent == [(B, PRE_VOTE), (C, PRE_VOTE)]
    assert stand.elections.deadline > stand.time


@pytest.mark.parametrize(
    ("reply", "campaigns"),
    [
        pytest.param(PreVoteReply(TERM, TERM + 1, True), True, id="granted"),
        pytest.param(PreVoteReply(TERM - 1, TERM + 1, True), True, id="granted by one who is behind"),
        pytest.param(PreVoteReply(TERM, TERM + 1, False), False, id="refused"),
        pytest.param(PreVoteReply(TERM, TERM, True), False, id="granted for another term"),
    ],
)
def test_an_election_starts_once_a_majority_has_granted_the_pre_vote(reply, campaigns):
    stand = Stand()
    stand.step_when_due()
    stand.candidate.on_pre_vote_reply(B, reply)
    assert stand.step() == ([("campaign",)] if campaigns else [])
    assert stand.step() == [], "once"


@pytest.mark.parametrize("role", ["leader", "learner"])
def test_a_leader_or_a_non_voter_never_starts_an_election(role):
    stand = Stand(leader=A) if role == "leader" else Stand((B, C), leader=B)
    stand.candidate.on_timeout_now(stand.library.leader, TimeoutNow(TERM))
    assert stand.step_when_due() == []
    assert stand.sent == []
    stand.library.leader = B
    stand.log.append(Entry(encode_change("add", A), 4, TERM))
    assert stand.step() == [], "nor later, when it may"


def test_the_only_voter_of_a_cluster_starts_an_election_immediately():
    stand = Stand((A,))
    stand.up = False
    assert stand.step() == [("campaign",)]
    recovered_slowly = Stand((A,))
    assert recovered_slowly.step(slept_s=5.0) == [("campaign",)]


def test_a_node_without_peer_connections_starts_no_election_even_after_winning_a_pre_vote():
    stand = Stand()
    stand.step_when_due()
    stand.candidate.on_pre_vote_reply(B, PreVoteReply(TERM, TERM + 1, True))
    stand.up = False
    assert stand.step() == []


@pytest.mark.parametrize(
    ("events", "quick"), [([], 0), (["lost_leader"], QUICK_TRIES), (["lost_leader", "heard_leader"], 0)]
)
def test_only_the_first_few_tries_after_the_leader_closed_its_link_have_a_short_timeout(events, quick):
    """On a slow network, no election may fit into the short timeout."""
    elections = Elections(OPTIONS, random.Random(1), 0.0)
    for event in events:
        getattr(elections, event)(0.0)
    for number in range(QUICK_TRIES + 3):
        elections.begin_pre_vote(TERM, A, 0.0)
        timeout_s = elections.deadline * (QUICK_DIVISOR if number < quick else 1)
        assert OPTIONS.election_timeout_min_s <= timeout_s <= OPTIONS.election_timeout_max_s, number


def test_the_election_timer_restarts_after_a_long_process_pause():
    stand = Stand()
    stand.time = stand.elections.deadline + 5
    assert stand.step(slept_s=OPTIONS.election_timeout_min_s) == []
    assert stand.sent == []
    assert stand.elections.deadline > stand.time


@pytest.mark.parametrize(
    ("request_", "granted"),
    [
        pytest.param(PRE_VOTE, True, id="as good as ours"),
        pytest.param(PreVote(TERM, TERM + 1, 9, TERM), True, id="a longer log"),
        pytest.param(PreVote(TERM, TERM + 1, 2, TERM + 1), True, id="a shorter log of a later term"),
        pytest.param(PreVote(TERM, TERM + 1, 2, TERM), False, id="a shorter log"),
        pytest.param(PreVote(TERM, TERM + 1, 9, TERM - 1), False, id="a longer log of an earlier term"),
        pytest.param(PreVote(TERM - 1, TERM, 3, TERM), False, id="for a term that is there already"),
    ],
)
def test_a_pre_vote_is_granted_only_if_the_candidates_log_is_up_to_date(request_, granted):
    stand = Stand()
    stand.candidate.on_pre_vote(B, request_)
    assert stand.sent == [(B, PreVoteReply(TERM, request_.next_term, granted))]
    assert stand.library.calls == []


@pytest.mark.parametrize("loyal_to", [A, B])
def test_a_node_with_a_live_leader_refuses_to_vote_except_in_a_leadership_transfer(loyal_to):
    stand = Stand(leader=loyal_to)
    if loyal_to == B:
        stand.candidate.heard_leader()
    stand.candidate.on_pre_vote(C, PRE_VOTE)
    assert stand.sent == [(C, PreVoteReply(TERM, TERM + 1, False))]
    stand.candidate.on_request_vote(C, RequestVote(TERM + 1, 3, TERM, transfer=False))
    assert stand.library.take_calls() == []
    wanted = RequestVote(TERM + 1, 3, TERM, transfer=True)
    stand.candidate.on_request_vote(C, wanted)
    assert stand.library.take_calls() == [("deliver", C, wanted)], "the leader itself asked for this election"


def test_without_a_leader_a_vote_request_is_passed_on_to_pysyncobj():
    stand, request = Stand(), RequestVote(TERM + 1, 3, TERM, transfer=False)
    stand.candidate.on_request_vote(C, request)
    assert stand.library.take_calls() == [("deliver", C, request)]


def test_each_voters_vote_is_passed_to_pysyncobj_only_once():
    stand = Stand()
    for sender, vote in ((B, Vote(TERM)), (B, Vote(TERM)), (C, Vote(TERM - 1))):
        stand.candidate.on_vote(sender, vote)
    assert stand.library.calls == [("deliver", B, Vote(TERM))]


@pytest.mark.parametrize(
    ("sender", "term", "stands"), [(B, TERM, True), (C, TERM, False), (B, TERM - 1, False), (B, TERM + 1, False)]
)
def test_a_timeout_now_message_starts_an_election_only_if_the_current_leader_sent_it(sender, term, stands):
    stand = Stand(leader=B)
    stand.candidate.on_timeout_now(sender, TimeoutNow(term))
    assert stand.step() == ([("campaign",)] if stands else [])


def test_vote_requests_carry_the_transfer_flag_only_during_a_leadership_transfer():
    stand = Stand(leader=B)
    request = RequestVote(TERM + 1, 3, TERM, transfer=False)
    stand.candidate.sends(C, request)
    stand.candidate.on_timeout_now(B, TimeoutNow(TERM))
    stand.step()
    stand.candidate.sends(C, request)
    stand.candidate.heard_leader()
    stand.candidate.sends(C, request)
    assert [message.transfer for _, message in stand.sent] == [False, True, False]


def test_granting_a_vote_restarts_the_election_timer():
    stand = Stand()
    stand.time += 50
    stand.candidate.sends(B, Vote(TERM))
    assert stand.sent == [(B, Vote(TERM))]
    assert stand.elections.deadline >= stand.time + OPTIONS.election_timeout_min_s


@pytest.mark.parametrize(
    ("sender", "term", "adopted"),
    [
        pytest.param(B, TERM + 4, True, id="a voter's"),
        pytest.param(D, TERM + 4, True, id="a learner's"),
        pytest.param("z.00000009", TERM + 4, False, id="a stranger's"),
        pytest.param(B, TERM, False, id="no higher one"),
    ],
)
def test_a_higher_term_is_adopted_only_from_nodes_of_the_group(sender, term, adopted):
    stand = Stand()
    stand.learners.attach(D)
    stand.candidate.on_higher_term(sender, term)
    stand.candidate.on_pre_vote_reply(sender, PreVoteReply(term, term + 1, False))
    assert stand.library.calls == ([("adopt_term", sender, term)] * 2 if adopted else [])


@pytest.mark.parametrize(("term", "refused"), [(TERM - 1, True), (TERM, False), (TERM + 1, False)])
def test_a_message_with_an_old_term_is_refused_with_a_higher_term_reply(term, refused):
    stand = Stand()
    assert stand.candidate.refuses_old(B, term) is refused
    assert stand.sent == ([(B, HigherTerm(TERM))] if refused else [])


# The election timer, with seeded chance: when to stand, whom to be loyal to, when a pre-vote is won.


LOW_S, HIGH_S = OPTIONS.election_timeout_min_s, OPTIONS.election_timeout_max_s
NOW = 100.0


def elections(seed=1):
    return Elections(OPTIONS, random.Random(seed), NOW)


@pytest.mark.parametrize(
    ("agreeing", "voters", "expected"),
    [
        pytest.param({A}, (A,), True, id="alone"),
        pytest.param({A}, (A, B), False, id="one of two"),
        pytest.param({A, B}, (A, B), True, id="two of two"),
        pytest.param({A, B}, (A, B, C), True, id="two of three"),
        pytest.param({A, B}, (A, B, C, D), False, id="two of four"),
        pytest.param({A, D, E}, (A, B, C), False, id="strangers do not count"),
        pytest.param(set(), (), False, id="nobody of nobody"),
    ],
)
def test_a_majority_is_more_than_half_of_the_voters(agreeing, voters, expected):
    assert is_majority(agreeing, voters) is expected


def test_election_timeouts_cover_the_whole_range_and_are_reproducible_from_a_seed():
    timer, drawn = elections(), []
    assert NOW + LOW_S <= timer.deadline <= NOW + HIGH_S, "armed from the beginning"
    for _ in range(1000):
        timer.rearm(NOW)
        drawn.append(timer.deadline - NOW)
    width = HIGH_S - LOW_S
    assert LOW_S <= min(drawn) < LOW_S + 0.05 * width
    assert HIGH_S - 0.05 * width < max(drawn) <= HIGH_S
    again = elections()
    again.rearm(NOW)
    assert again.deadline - NOW == drawn[0]


def test_contact_from_the_leader_restarts_the_election_timer_and_cancels_a_pre_vote():
    timer = elections()
    timer.begin_pre_vote(2, A, NOW)
    timer.granted(2, B)
    timer.heard_leader(NOW + 5)
    assert timer.deadline >= NOW + 5 + LOW_S
    assert timer.pre_vote_term is None
    assert not timer.pre_vote_won((A, B, C))


@pytest.mark.parametrize(
    ("heard_ago_s", "loyal"),
    [(0.0, True), (LOW_S * 0.99, True), (LOW_S * 1.01, False), (float("inf"), False)],
)
def test_votes_are_refused_for_the_minimum_election_timeout_after_leader_contact(heard_ago_s, loyal):
    timer = elections()
    if heard_ago_s != float("inf"):
        timer.heard_leader(NOW - heard_ago_s)
    assert timer.refuses_votes(NOW) is loyal


def test_an_election_starts_after_a_short_random_delay_when_the_leader_process_exits():
    timer, deadlines = elections(), set()
    for _ in range(20):
        timer.heard_leader(NOW)
        timer.lost_leader(NOW)
        assert not timer.refuses_votes(NOW)
        deadlines.add(timer.deadline)
    assert min(deadlines) >= NOW
    assert max(deadlines) <= NOW + OPTIONS.leader_lost_jitter_s
    assert len(deadlines) == 20


def test_losing_the_leader_never_postpones_the_election_deadline():
    timer = elections()
    timer.deadline = NOW - 1
    timer.lost_leader(NOW)
    assert timer.deadline == NOW - 1


def test_starting_a_pre_vote_restarts_the_election_timer():
    timer = elections()
    timer.begin_pre_vote(2, A, NOW + 50)
    assert NOW + 50 + LOW_S <= timer.deadline <= NOW + 50 + HIGH_S


@pytest.mark.parametrize(
    ("grants", "voters", "won"),
    [
        pytest.param([], (A,), True, id="alone: our own is enough"),
        pytest.param([], (A, B), False, id="our own is not half of two"),
        pytest.param([(2, B)], (A, B, C), True, id="two of three"),
        pytest.param([(2, B), (2, B)], (A, B, C, D, E), False, id="one twice is one"),
        pytest.param([(2, B), (2, C)], (A, B, C, D, E), True, id="three of five"),
        pytest.param([(1, B), (3, C)], (A, B, C), False, id="grants for other terms"),
        pytest.param([(2, D), (2, E)], (A, B, C), False, id="grants of strangers"),
        pytest.param([(2, B)], (B, C), False, id="we are no voter ourselves"),
    ],
)
def test_a_pre_vote_is_won_by_a_majority_of_the_voters_for_its_term(grants, voters, won):
    timer = elections()
    timer.begin_pre_vote(2, A, NOW)
    for term, node in grants:
        timer.granted(term, node)
    assert timer.pre_vote_won(voters) is won
    assert not timer.pre_vote_won(voters), "won twice"


def test_a_new_pre_vote_round_does_not_count_grants_from_the_previous_round():
    timer = elections()
    timer.begin_pre_vote(2, A, NOW)
    timer.granted(2, B)
    timer.begin_pre_vote(2, A, NOW + 1)
    assert not timer.pre_vote_won((A, B, C))


def test_a_pre_vote_grant_is_ignored_when_no_pre_vote_is_running():
    timer = elections()
    timer.granted(2, B)
    assert not timer.pre_vote_won((A,))


@pytest.mark.parametrize(("sender", "term", "is_lost"), [(B, TERM, True), (B, TERM - 1, False), (C, TERM, False)])
def test_a_pre_vote_from_the_current_leader_is_treated_as_loss_of_the_leader(sender, term, is_lost):
    stand = Stand(leader=B)
    stand.candidate.heard_leader()
    stand.candidate.on_pre_vote(sender, PreVote(term, term + 1, 3, TERM))
    assert (stand.elections.deadline <= stand.time + OPTIONS.leader_lost_jitter_s) == is_lost


@pytest.mark.parametrize(("last_index", "gives_way"), [(3, False), (4, True)])
def test_in_simultaneous_pre_votes_the_follower_with_the_shorter_log_withdraws_once(last_index, gives_way):
    stand = Stand(leader=C)
    stand.elections.lost_leader(stand.time)
    for wanted in (gives_way, False):
        stand.step_when_due()
        stand.candidate.on_pre_vote(B, PreVote(TERM, TERM + 1, last_index, TERM))
        assert (stand.elections.pre_vote_term is None) == wanted
