"""Faults that tell messages apart, against the fake system: whom they choose, and what each link is told when."""

import re

import pytest
from dkv_harness.faults.schedules import late_answers
from dkv_harness.interfaces import Link, MessageKind, Shape

from tests.harness.fake_system import FakeSystem
from tests.harness.faults.life_cycle import life
from tests.harness.virtual_time import run


class Remembering(FakeSystem):
    """``shaped``: every state of its links."""

    def __init__(self, count: int, seed: int) -> None:
        super().__init__(count, seed)
        self.shaped: list[dict[Link, Shape]] = []

    async def set_links(self, verb, names, cuts, shapes) -> None:
        if shapes != self.shapes:  # else cuts have changed, or somebody who came back was told again
            self.shaped.append(dict(shapes))
        await super().set_links(verb, names, cuts, shapes)

    def states(self, link: Link, say: MessageKind) -> list[Shape]:
        """What the link did to such messages, one state after the other."""
        return [shapes.get(link, Shape()).messages.get(say, Shape()) for shapes in self.shaped]


@pytest.mark.parametrize("seed", range(4))
def test_the_split_vote_fault_gives_two_candidates_half_of_the_votes_each_in_duplicate(seed: int) -> None:
    system = Remembering(5, seed)
    _, injection, fired, _ = run(life("split-vote", seed, system))
    leader, one, other = re.findall(r"n\d", injection.detail)
    assert fired is True
    assert system.told == [f"kill {leader}"]
    voters = {name for name in system.nodes if name not in (leader, one, other)}
    twice = {(source, target) for source in voters for target in (one, other)} & {
        link for link in system.shaped[0] if system.states(link, MessageKind.VOTE)[0] == Shape(duplicate=1.0)
    }
    assert len(twice) == 2, "each voter is heard by one of them"
    assert {target for _, target in twice} == {one, other}
    for link in ((one, other), (other, one)):
        assert system.states(link, MessageKind.REQUEST_VOTE)[:2] == [Shape(loss=1.0)] * 2
        held, passed, *_ = system.states(link, MessageKind.PRE_VOTE_REPLY)
        assert (held.delay_s > 0, passed) == (True, Shape())


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_the_late_answers_fault_delays_append_replies_until_the_old_leader_is_reelected(seed: int) -> None:
    system, pressed = Remembering(5, seed), list[tuple[str, int]]()
    _, injection, _, during = run(life("late-answers", seed, system, pressed))
    first, second, _, witness = re.findall(r"n\d", injection.detail)
    assert set(pressed) == {(first, late_answers.WRITES)}
    assert len({first, second, witness}) == 3
    assert set(during) == {"running"}
    answers = system.states((witness, first), MessageKind.APPEND_REPLY)
    assert [answer.delay_s > 0 for answer in answers] == [True, True, False, False]
    assert system.states((first, second), MessageKind.APPEND_ENTRIES) == [Shape()] * 4, "one node still hears it"
    assert system.states((first, witness), MessageKind.APPEND_ENTRIES)[2] == Shape(loss=1.0)


@pytest.mark.parametrize("seed", range(4))
def test_the_second_life_fault_kills_a_follower_twice_while_a_read_is_being_confirmed(seed: int) -> None:
    system = Remembering(3, seed)
    _, injection, fired, _ = run(life("second-life", seed, system))
    leader, name = re.findall(r"n\d", injection.detail)
    assert fired is True
    assert system.told == [f"kill {name}"] * 2
    probes = [shape.delay_s for shape in system.states((leader, name), MessageKind.READ_PROBE)]
    assert 0 < probes[0] < probes[1] == probes[2]
    assert not any(probes[3:])
    lost = [shape.loss for shape in system.states((leader, name), MessageKind.READ_INDEX_REPLY)]
    assert lost[:2] == [1.0, 1.0]
    assert not any(lost[2:]), "its second life hears the answer"
