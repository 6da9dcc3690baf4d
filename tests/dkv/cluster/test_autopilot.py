"""What the autopilot decides: each rule as a row, and the laws for whatever the world does."""

from collections.abc import Collection, Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.cluster.autopilot import Autopilot, Evaluation, IntendedSize, Kind, Picture, refusal_to_remove
from dkv.cluster.discovery import Sighting
from dkv.config import AutopilotOptions
from dkv.directory import MemberInfo
from dkv.gossip.wire.internal_queries import Status
from dkv.placement.table import Placement
from tests.tiers import scaled

STABLE_S, DAY_S = 2.0, 86_400.0
NOW = 1_000_000.0
A, B, C, D, E = (f"{name}.0000000a" for name in "abcde")


def seen(identity: str, status: Status = Status.ALIVE, *, for_s: float = 100.0, cluster: str = "c1") -> Sighting:
    info = MemberInfo(identity, identity[0], "127.0.0.1:1", "127.0.0.1:2")
    return Sighting(info, cluster, status, NOW - for_s)


def picture(
    members: Sequence[str] = (A, B, C),
    voters: Sequence[str] | None = None,
    sightings: Sequence[Sighting] | None = None,
    dead: Collection[str] = (),
) -> Picture:
    """``a`` leads; everybody votes, is alive and answers unless it is said otherwise."""
    return Picture(
        me=A,
        cluster="c1",
        members=members,
        voters=members if voters is None else voters,
        linked=[node for node in members if node not in dead],
        live=[node for node in members if node not in dead],
        sightings=[seen(node) for node in members if node not in dead] if sightings is None else sightings,
    )


def evaluate(now: Picture) -> Evaluation:
    return Autopilot(STABLE_S, DAY_S).evaluate(now, NOW)


def change(now: Picture) -> tuple[Kind, str] | None:
    decision = evaluate(now).change
    return None if decision is None else (decision.kind, decision.member)


def test_the_autopilot_changes_nothing_in_a_healthy_cluster() -> None:
    assert evaluate(picture()) == Evaluation(None, ())


@pytest.mark.parametrize(
    ("sighting", "linked", "promoted"),
    [
        pytest.param(seen(D), True, True, id="stable and reachable"),
        pytest.param(seen(D, for_s=STABLE_S), True, True, id="just stable"),
        pytest.param(seen(D, for_s=STABLE_S - 0.1), True, False, id="not yet stable"),
        pytest.param(seen(D), False, False, id="no link"),
        pytest.param(seen(D, Status.LEAVING), True, False, id="about to go"),
        pytest.param(seen(D, Status.FAILED), True, False, id="failed"),
        pytest.param(seen(D, cluster=""), True, False, id="does not know yet that it was let in"),
        pytest.param(seen(D, cluster="c2"), True, False, id="of another cluster"),
        pytest.param(seen("d.0000000b"), True, False, id="another incarnation"),
        pytest.param(None, True, False, id="unknown to gossip"),
    ],
)
def test_a_learner_becomes_a_voter_only_if_it_is_connected_and_has_been_alive_long_enough(
    sighting: Sighting | None, linked: bool, promoted: bool
) -> None:
    others = [seen(A), seen(B), seen(C)]
    now = picture((A, B, C, D), (A, B, C), [*others, *([sighting] if sighting else [])], dead=() if linked else (D,))
    assert change(now) == ((Kind.PROMOTE, D) if promoted else None)


@pytest.mark.parametrize(
    ("sighting", "down_at_s", "promoted_at_s"),
    [
        pytest.param(None, None, 2, id="unknown to gossip"),
        pytest.param(seen(D, Status.FAILED), None, 2, id="failed in gossip"),
        pytest.param(seen(D, Status.FAILED), 1, 4, id="the link has a break"),
        pytest.param(seen(D, Status.LEAVING), None, None, id="leaving"),
        pytest.param(seen(D, Status.LEFT), None, None, id="left"),
    ],
)
def test_a_learner_with_a_stable_raft_link_becomes_a_voter_even_if_gossip_does_not_see_it(
    sighting: Sighting | None, down_at_s: int | None, promoted_at_s: int | None
) -> None:
    autopilot = Autopilot(STABLE_S, DAY_S)
    gossip = [seen(A), seen(B), seen(C), *([sighting] if sighting else [])]

    def is_promoted(at_s: int) -> bool:
        now = picture((A, B, C, D), (A, B, C), gossip, dead=(D,) if at_s == down_at_s else ())
        decision = autopilot.evaluate(now, NOW + at_s).change
        return decision is not None and decision.kind is Kind.PROMOTE

    assert next(filter(is_promoted, range(10)), None) == promoted_at_s


def test_the_autopilot_ignores_gossip_nodes_that_are_not_cluster_members() -> None:
    assert evaluate(picture(sightings=[seen(A), seen(B), seen(C), seen(D), seen(E, Status.LEFT)])) == Evaluation(
        None, ()
    )


@pytest.mark.parametrize(
    ("sighting", "removed"),
    [
        pytest.param(seen(C, Status.LEFT, for_s=0.0), True, id="left"),
        pytest.param(seen("c.0000000b", Status.LEFT), False, id="another incarnation left"),
        pytest.param(seen(C, Status.LEFT, cluster="c2"), False, id="another cluster's left"),
        pytest.param(seen(C, Status.LEAVING), False, id="leaving"),
        pytest.param(seen(C, Status.FAILED, for_s=2 * DAY_S), False, id="failed: not before it was missed here"),
        pytest.param(None, False, id="unknown"),
    ],
)
def test_a_member_that_left_gossip_is_removed_at_once(sighting: Sighting | None, removed: bool) -> None:
    now = picture(sightings=[seen(A), seen(B), *([sighting] if sighting else [])], dead=(C,))
    assert change(now) == ((Kind.REMOVE, C) if removed else None)


def test_the_leader_does_not_remove_itself() -> None:
    assert change(picture(sightings=[seen(A, Status.LEFT), seen(B), seen(C)])) is None


def test_a_removal_that_would_lose_the_quorum_is_reported_once_and_postponed() -> None:
    autopilot = Autopilot(STABLE_S, DAY_S)
    danger = picture(sightings=[seen(A), seen(B, Status.FAILED), seen(C, Status.LEFT)], dead=(B, C))
    first = autopilot.evaluate(danger, NOW)
    assert first.change is None
    ((kind, member, reason),) = first.news
    assert (kind, member) == (Kind.KEEP, C)
    assert "it left, but" in reason
    assert "bring the others back" in reason
    assert autopilot.evaluate(danger, NOW + 1) == Evaluation(None, ())
    safe = picture(sightings=[seen(A), seen(B), seen(C, Status.LEFT)], dead=(C,))
    done = autopilot.evaluate(safe, NOW + 2)
    assert done.change is not None
    assert done.news == (done.change,)
    assert done.change[:2] == (Kind.REMOVE, C)


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_failed_member_is_removed_after_a_day(forgotten: bool) -> None:
    """Gossip may have forgotten it by then."""
    autopilot = Autopilot(STABLE_S, DAY_S)
    gone = picture(sightings=[seen(A), seen(B), *([] if forgotten else [seen(C, Status.FAILED)])], dead=(C,))
    assert autopilot.evaluate(gone, NOW) == Evaluation(None, ())
    assert autopilot.evaluate(gone, NOW + DAY_S - 1) == Evaluation(None, ())
    decided = autopilot.evaluate(gone, NOW + DAY_S).change
    assert decided is not None
    assert decided[:2] == (Kind.REMOVE, C)
    assert "no sign of life for 86400 s" in decided.reason


def test_any_contact_with_a_failed_member_restarts_its_removal_timer() -> None:
    autopilot = Autopilot(STABLE_S, DAY_S)
    gone = picture(sightings=[seen(A), seen(B), seen(C, Status.FAILED)], dead=(C,))
    answers = picture(sightings=[seen(A), seen(B), seen(C, Status.FAILED)])
    autopilot.evaluate(gone, NOW)
    assert autopilot.evaluate(answers, NOW + DAY_S) == Evaluation(None, ())  # gossip is wrong, Raft knows better
    assert autopilot.evaluate(gone, NOW + DAY_S + 1) == Evaluation(None, ())
    assert autopilot.evaluate(gone, NOW + 2 * DAY_S + 1).change is not None


def test_a_failed_membership_change_is_retried_after_the_other_pending_changes() -> None:
    autopilot = Autopilot(STABLE_S, DAY_S)
    two = picture((A, B, D, E), (A, B))
    tried = []
    for second in range(4):
        decided, news = autopilot.evaluate(two, NOW + second)
        assert decided is not None
        tried.append(decided.member)
        assert news == ((decided,) if second < 2 else ()), "each was told once"
        autopilot.failed(decided)
    assert tried == [D, E, D, E]


def test_the_autopilot_reports_a_promotion_again_if_the_learner_disconnects_and_returns() -> None:
    autopilot = Autopilot(STABLE_S, DAY_S)
    assert autopilot.evaluate(picture((A, B, D), (A, B)), NOW).news
    autopilot.evaluate(picture((A, B, D), (A, B), dead=(D,)), NOW)
    assert autopilot.evaluate(picture((A, B, D), (A, B)), NOW).news


@pytest.mark.parametrize(
    ("voters", "live", "says"),
    [
        ("a", "a", "last voter"),
        ("ab", "ab", None),
        ("ab", "a", "only 0 are"),
        ("abc", "abc", None),
        ("abc", "bc", None),
        ("abc", "ab", "only 1 are"),
        ("abcd", "abc", None),
        ("abcd", "ab", "only 1 are"),
        ("abcde", "abc", "only 2 are"),
        ("abcde", "bcd", None),
    ],
)
def test_a_removal_is_refused_unless_a_live_majority_remains(voters: str, live: str, says: str | None) -> None:
    refusal = refusal_to_remove("a", list(voters), set(live))
    assert (refusal is None) == (says is None)
    if says is not None:
        assert refusal is not None
        assert says in refusal


@pytest.mark.parametrize("wrong", [{"stabilization_s": -1.0}, {"remove_failed_after_s": 0.0}])
def test_invalid_autopilot_options_fail_an_assertion(wrong: dict[str, float]) -> None:
    with pytest.raises(AssertionError):
        AutopilotOptions(**wrong)


# ---- laws

NODES = [f"n{number}.0000000a" for number in range(1, 6)]
STRANGERS = ["n2.0000000b", "x.0000000a"]

sightings = st.builds(
    lambda identity, cluster, status, since: Sighting(
        MemberInfo(identity, identity.partition(".")[0], "h:1", "h:2"), cluster, status, since
    ),
    st.sampled_from(NODES + STRANGERS),
    st.sampled_from(["c1", "c1", "c1", "c2", ""]),
    st.sampled_from([Status.ALIVE, Status.LEAVING, Status.LEFT, Status.FAILED]),
    st.floats(0, 100),
)
subsets = st.lists(st.sampled_from(NODES), unique=True)


@st.composite
def worlds(draw: st.DrawFn) -> Picture:
    members = draw(subsets)
    return Picture(
        me=NODES[0],
        cluster="c1",
        members=members,
        voters=sorted({NODES[0], *draw(subsets)}),
        linked=draw(subsets),
        live={NODES[0], *draw(subsets)},
        sightings=draw(st.lists(sightings, max_size=6, unique_by=lambda each: each.member.identity)),
    )


@given(st.lists(st.tuples(worlds(), st.floats(0, 50), st.booleans()), max_size=12))
@settings(max_examples=scaled(300), derandomize=True, deadline=None)
def test_autopilot_decisions_respect_waiting_times_and_the_quorum_in_random_histories(
    steps: list[tuple[Picture, float, bool]],
) -> None:
    stable_s, gone_s = 5.0, 60.0
    autopilot, now = Autopilot(stable_s, gone_s), 100.0
    unseen_since: dict[str, float] = {}
    linked_since: dict[str, float] = {}
    for world, pause_s, fails in steps:
        now += pause_s
        decided, news = autopilot.evaluate(world, now)
        ours = {each.member.identity: each for each in world.sightings if each.cluster == "c1"}
        alive = {node for node, each in ours.items() if each.status in (Status.ALIVE, Status.LEAVING)}
        signs = alive | {*world.live} | {*world.linked}
        unseen_since = {node: unseen_since.get(node, now) for node in set(world.members) - signs}
        linked_since = {node: linked_since.get(node, now) for node in world.linked}
        assert all(decision.reason for decision in news), "no decision without its reason"
        assert {decision.member for decision in news} <= {*world.members} - {world.me}
        assert sum(decision.kind is not Kind.KEEP for decision in news) <= 1, "one change at a time"
        if decided is None:
            continue
        assert decided.member in world.members, "never another cluster's, nor another incarnation"
        assert decided.member != world.me
        if decided.kind is Kind.PROMOTE:
            sighting = ours.get(decided.member)
            assert sighting is None or sighting.status not in (Status.LEAVING, Status.LEFT)
            alive_since = sighting.since if sighting is not None and sighting.is_alive else now
            since = min(alive_since, linked_since[decided.member])
            assert now - since >= stable_s, "who comes and goes is never promoted"
            assert decided.member in world.linked
            assert decided.member not in world.voters
        else:
            assert decided.kind is Kind.REMOVE
            left = decided.member in ours and ours[decided.member].status is Status.LEFT
            assert left or now - unseen_since[decided.member] >= gone_s
            staying = [voter for voter in world.voters if voter != decided.member]
            if decided.member in world.voters:
                assert sum(voter in world.live for voter in staying) > len(staying) // 2, "never below a quorum"
        if fails:
            autopilot.failed(decided)


def sized(voters: int) -> Autopilot:
    return Autopilot(STABLE_S, DAY_S, IntendedSize(voters, 60.0))


@pytest.mark.parametrize(
    ("voters", "replicas", "missing_s", "kinds"),
    [
        pytest.param((A, B, C, D), (A, B, C), 59, [], id="a restart"),
        pytest.param((A, B, C, D), (A, B, C), 60, [Kind.REMOVE], id="surplus"),
        pytest.param((A, B, C, D), (A, C), 60, [Kind.KEEP], id="a group needs it"),
        pytest.param((A, B, C), (A, B, C), 60, [], id="not replaced"),
        pytest.param((A, B, C), (A, B, C), DAY_S, [Kind.KEEP], id="not replaced for a day"),
        pytest.param((A, B), (A, B), DAY_S, [Kind.REMOVE], id="it has no vote"),
    ],
)
def test_a_dead_node_of_a_sharded_cluster_is_removed_only_if_it_was_replaced_and_no_shard_needs_it(
    voters, replicas, missing_s, kinds
) -> None:
    now = picture(sorted({*voters, C}), voters, dead=[C])
    now = msgspec.structs.replace(now, groups={2: Placement(replicas, replicas)})
    autopilot = sized(3)
    autopilot.evaluate(now, NOW)
    assert [decision.kind for decision in autopilot.evaluate(now, NOW + missing_s).news] == kinds


@pytest.mark.parametrize(
    ("voters", "dead", "missing_s", "kinds"),
    [
        pytest.param((A, B, C, D), [C], 0, [Kind.DEMOTE], id="replaced"),
        pytest.param((A, B, C), [C], 60, [], id="not replaced"),
        pytest.param((A, B, C), [C], DAY_S, [Kind.KEEP], id="not replaced for a day"),
        pytest.param((A, B, C, D), [B, C, D], 0, [Kind.KEEP], id="no majority would be left"),
        pytest.param((A, B, D), [C], 59, [], id="demoted, and it may restart"),
        pytest.param((A, B, D), [C], 60, [Kind.REMOVE], id="demoted a minute ago"),
        pytest.param((A, B, D), [C, D], 60, [], id="its replacement has failed too"),
        pytest.param((A, B, D), [C, D], DAY_S, [Kind.KEEP], id="both have failed a day ago"),
    ],
)
def test_a_missing_voter_of_an_unsharded_cluster_is_demoted_and_removed_once_replaced(
    voters, dead, missing_s, kinds
) -> None:
    now = picture(sorted({*voters, C}), voters, dead=dead)
    autopilot = sized(3)
    first = autopilot.evaluate(now, NOW).news
    news = autopilot.evaluate(now, NOW + missing_s).news if missing_s else first
    assert [decision.kind for decision in news if decision.member == C] == kinds


@pytest.mark.parametrize("sign", ["sightings", "linked", "live"])
def test_a_voter_with_any_sign_of_life_keeps_its_vote(sign) -> None:
    alive = picture((A, B, C, D))
    now = msgspec.structs.replace(picture((A, B, C, D), dead=[C]), **{sign: getattr(alive, sign)})
    assert sized(3).evaluate(now, NOW).change is None


def test_the_voter_that_has_been_down_longest_is_dropped_first_if_there_are_too_many_voters() -> None:
    autopilot = sized(4)
    autopilot.evaluate(picture((A, B, C, D, E), dead=[E]), NOW)
    both = picture((A, B, C, D, E), dead=[D, E])
    autopilot.evaluate(both, NOW + 1)
    assert autopilot.evaluate(both, NOW + 100).change.member == E
    assert autopilot.evaluate(picture((A, B, C, D), dead=[D]), NOW + 101).change is None


def test_a_promotion_in_progress_does_not_delay_another_promotion() -> None:
    joining = picture(voters=[A])
    assert Autopilot(STABLE_S, DAY_S).evaluate(joining, NOW, promoting=[B]).change.member == C
