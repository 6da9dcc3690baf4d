"""Coming and going: what the leader grants, refuses and replaces, and what every node follows."""

import asyncio
from typing import Any

import pytest

from dkv.cluster import membership as membership_module
from dkv.cluster import peer_addresses
from dkv.directory import MemberInfo, key_of
from dkv.errors import Busy, MembershipRefused, NoLeader, NotLeader, NotReady, RouteNotFound, Timeout, UnknownOutcome
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features
from dkv.kv.commands import Command, Op
from dkv.leadership import low_disk
from tests.dkv.membership_stage import N1, N2, N3, N4, Cluster, member
from tests.waiting import until


@pytest.mark.asyncio
async def test_a_joining_node_is_added_to_the_member_list_and_then_promoted_to_voter(cluster: Cluster) -> None:
    cluster.alive(N4)
    answer = await cluster.join(N4)
    assert (answer.cluster, answer.founder, answer.leader) == ("c1", N1.identity, N1.identity)
    await cluster.admitted(N4)
    assert cluster.replica.changes == [f"add {N4.identity}"]
    assert cluster.links.addresses[N4.identity] == N4.raft
    assert cluster.remembered == [N1, N2, N3, N4]


@pytest.mark.asyncio
async def test_a_repeated_join_only_updates_the_members_addresses(cluster: Cluster) -> None:
    cluster.alive(N4)
    await cluster.join(N4)
    await cluster.admitted(N4)
    entries = len(cluster.replica.payloads)
    await cluster.join(N4)
    assert len(cluster.replica.payloads) == entries
    cluster.gossip.views.clear()
    cluster.membership.on_gossip_change()
    with pytest.raises(MembershipRefused, match=f"still answers at {N4.raft}"):
        await cluster.join(N4, raft="127.0.0.1:6")
    cluster.links.up.discard(N4.identity)
    await cluster.join(N4, raft="127.0.0.1:6")
    assert cluster.links.addresses[N4.identity] == "127.0.0.1:6"
    assert len(cluster.replica.payloads) == entries + 1


@pytest.mark.asyncio
async def test_a_node_that_rejoins_with_wiped_data_replaces_the_old_member_of_the_same_name(cluster: Cluster) -> None:
    wiped = member(3, "0000000b")
    with pytest.raises(MembershipRefused, match="n3 is alive"):
        await cluster.join(wiped)
    cluster.links.up.discard(N3.identity)
    await cluster.join(wiped)
    cluster.alive(wiped)
    await cluster.admitted(wiped)
    assert cluster.replica.changes == [f"remove {N3.identity}", f"add {wiped.identity}"]
    assert [info.identity for info in cluster.inside.directory.named("n3")] == [wiped.identity]
    # The former address stays for a farewell.
    assert cluster.links.addresses[N3.identity] == N3.raft


@pytest.mark.asyncio
async def test_a_join_with_the_leaders_name_is_refused(cluster: Cluster) -> None:
    with pytest.raises(MembershipRefused, match="choose another name"):
        await cluster.join(member(1, "0000000b"))


@pytest.mark.asyncio
async def test_a_follower_redirects_join_and_remove_requests_to_the_leader(cluster: Cluster) -> None:
    cluster.replica.follow(N2.identity)
    await cluster.inside.turn()
    for question in (cluster.join(N4), cluster.membership.remove("n3", cluster.inside.soon())):
        with pytest.raises(NotLeader) as refusal:
            await question
        assert refusal.value.leader.rest == N2.rest


@pytest.mark.asyncio
async def test_removing_a_node_first_takes_away_the_vote_and_then_deletes_it_from_the_member_list(
    cluster: Cluster,
) -> None:
    await cluster.membership.remove("n3", cluster.inside.soon())
    assert cluster.replica.changes == [f"remove {N3.identity}"]
    assert cluster.names() == ["n1", "n2"]
    assert N3.identity in cluster.links.addresses
    with pytest.raises(RouteNotFound, match="n3"):
        await cluster.membership.remove("n3", cluster.inside.soon())


@pytest.mark.asyncio
async def test_a_node_removal_that_fails_halfway_has_an_unknown_outcome(cluster: Cluster) -> None:
    cluster.replica.refusal = Busy("The queue is full. Nothing was changed.")
    with pytest.raises(Busy, match=r"The queue is full\. The removal of n3") as failure:
        await cluster.membership.remove("n3", cluster.inside.soon())
    assert (cluster.replica.changes, failure.value.outcome) == ([f"remove {N3.identity}"], "unknown")


@pytest.mark.asyncio
async def test_a_removed_members_address_is_dropped_after_the_retention_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_addresses, "FORMER_ADDRESS_KEPT_S", 0.0)
    await cluster.membership.remove("n3", cluster.inside.soon())
    await until(lambda: N3.identity not in cluster.links.addresses)
    assert sorted(cluster.links.addresses) == [N1.identity, N2.identity]


@pytest.mark.asyncio
async def test_late_timers_and_gossip_changes_are_ignored_after_shutdown(cluster: Cluster) -> None:
    """Timers that ring while a node stops leave a traceback in the log of one that only left."""
    await cluster.join(N4)
    cluster.membership.close()
    cluster.remembered, dialled = [], dict(cluster.links.addresses)
    cluster.membership.refresh()  # a farewell's timer that rings late
    cluster.membership.on_gossip_change()
    assert cluster.remembered == []
    assert cluster.links.addresses == dialled


@pytest.mark.asyncio
async def test_a_member_that_is_not_a_voter_is_removed_without_a_raft_change(cluster: Cluster) -> None:
    await cluster.join(N4)
    await cluster.membership.remove("n4", cluster.inside.soon())
    assert cluster.replica.changes == []
    assert cluster.names() == ["n1", "n2", "n3"]
    await cluster.admitted()


@pytest.mark.asyncio
async def test_the_leader_does_not_remove_itself(cluster: Cluster) -> None:
    with pytest.raises(MembershipRefused, match="POST /leave"):
        await cluster.membership.remove("n1", cluster.inside.soon())


@pytest.mark.asyncio
async def test_removing_a_node_is_refused_if_no_live_majority_would_remain(cluster: Cluster) -> None:
    cluster.links.up.discard(N3.identity)
    with pytest.raises(MembershipRefused, match="only 1 are"):
        await cluster.membership.remove("n2", cluster.inside.soon())
    await cluster.membership.remove("n3", cluster.inside.soon())
    assert cluster.names() == ["n1", "n2"]


@pytest.mark.asyncio
async def test_the_address_from_gossip_is_used_for_a_member_only_while_gossip_reports_it_alive(
    cluster: Cluster,
) -> None:
    moved = MemberInfo(N3.identity, "n3", "127.0.0.1:1", "127.0.0.1:2")
    for stranger in ("", "c2"):
        cluster.gossip.see(moved, cluster=stranger)
        cluster.membership.on_gossip_change()
        assert cluster.links.addresses[N3.identity] == N3.raft
    cluster.gossip.see(moved)
    cluster.membership.on_gossip_change()
    assert cluster.links.addresses[N3.identity] == moved.raft
    assert cluster.inside.directory.row(N3.identity) == N3
    cluster.gossip.see(moved, Status.FAILED)
    cluster.membership.on_gossip_change()
    assert cluster.links.addresses[N3.identity] == N3.raft


@pytest.mark.asyncio
@pytest.mark.parametrize("status", [Status.ALIVE, Status.FAILED])
async def test_a_non_member_is_connected_to_only_while_it_has_an_authenticated_incoming_connection(
    cluster, monkeypatch, status
):
    monkeypatch.setattr(membership_module, "LINKS_CHECK_S", 0.001)
    cluster.membership.caught_up()
    cluster.gossip.see(N4, status)
    cluster.membership.on_gossip_change()
    assert N4.identity not in cluster.links.addresses

    cluster.links.callers.add(N4.identity)
    cluster.links.up.add(N4.identity)
    cluster.membership.update_links()
    await cluster.looked()
    assert cluster.links.addresses[N4.identity] == N4.raft
    assert cluster.names() == ["n1", "n2", "n3"]
    assert cluster.replica.changes == []

    cluster.links.callers.clear()
    await until(lambda: N4.identity not in cluster.links.addresses)


@pytest.mark.asyncio
async def test_a_follower_leaves_by_asking_the_leader(cluster: Cluster) -> None:
    cluster.replica.follow(N2.identity)
    cluster.answers = [NotLeader("moved"), NoLeader("none"), UnknownOutcome("cut"), RouteNotFound("gone")]
    await cluster.membership.leave(cluster.inside.soon())
    assert cluster.calls == [(N2.rest, "DELETE", "/nodes/n1")] * 4
    cluster.answers = [MembershipRefused("another change")]
    with pytest.raises(MembershipRefused):
        await cluster.membership.leave(cluster.inside.soon())
    assert cluster.replica.changes == []


@pytest.mark.asyncio
async def test_a_leader_transfers_leadership_before_it_leaves(cluster: Cluster) -> None:
    await cluster.membership.leave(cluster.inside.soon())
    assert cluster.replica.changes == [f"transfer {N3.identity}"]
    assert cluster.calls[-1] == (N3.rest, "DELETE", "/nodes/n1")


@pytest.mark.asyncio
async def test_a_node_cannot_leave_if_it_has_no_live_peers_is_the_last_voter_or_knows_no_leader(
    cluster: Cluster,
) -> None:
    cluster.links.up.clear()
    with pytest.raises(MembershipRefused, match="bring the others back"):
        await cluster.membership.leave(cluster.inside.soon())
    cluster.replica.voters = [N1.identity]
    with pytest.raises(MembershipRefused, match="last voter"):
        await cluster.membership.leave(cluster.inside.soon())
    cluster.replica.follow(None)
    with pytest.raises(Timeout):
        await cluster.membership.leave(cluster.inside.soon(0.03))


@pytest.mark.asyncio
async def test_a_second_membership_change_is_refused_while_the_first_is_running(cluster: Cluster) -> None:
    cluster.replica.hold = True
    first = asyncio.ensure_future(cluster.membership.remove("n3", cluster.inside.soon()))
    await asyncio.sleep(0)
    with pytest.raises(MembershipRefused, match="Another change"):
        await cluster.membership.remove("n2", cluster.inside.soon(0.02))
    cluster.replica.hold = False
    await cluster.inside.turn()
    await first
    assert cluster.names() == ["n1", "n2"]


@pytest.mark.asyncio
async def test_a_gossip_node_of_another_cluster_is_logged_once(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.gossip.see(member(3, "0000000b"), cluster="c2")
    for _ in range(2):
        cluster.membership.on_gossip_change()
    (said,) = (record.getMessage() for record in caplog.records if "another cluster" in record.getMessage())
    assert said.startswith(f"n3, at {N3.rest}, belongs to another cluster (c2, ours is c1)")
    assert said.endswith("start it with --join.")


@pytest.mark.asyncio
async def test_a_member_that_lost_its_data_is_contacted_by_gossip_until_it_reappears(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.membership.on_foreign_peer(N3.identity)
    cluster.membership.on_foreign_peer(N3.identity)
    assert cluster.gossip.called == ["n3"], "not at each dial"
    monkeypatch.setattr(membership_module, "CALL_PAUSE_S", 0.0)
    cluster.membership = cluster.new_membership()
    cluster.gossip.see(member(3, "0000000b"), Status.FAILED, cluster="")
    cluster.membership.on_gossip_change()
    cluster.membership.on_foreign_peer(N3.identity)
    assert cluster.gossip.called == ["n3"] * 2
    cluster.gossip.see(member(3, "0000000b"), cluster="")
    cluster.membership.on_gossip_change()
    cluster.membership.on_foreign_peer(N3.identity)
    assert cluster.gossip.called == ["n3"] * 2


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("seen", "status", "called"),
    [
        (N3, Status.FAILED, ["n3"]),
        (N3, Status.ALIVE, []),
        (N3, Status.LEFT, []),
        (member(3, "0000000b"), Status.FAILED, []),
    ],
)
async def test_gossip_contacts_a_failed_member_again_when_the_raft_link_to_it_comes_up(
    cluster: Cluster, seen: MemberInfo, status: Status, called: list[str]
) -> None:
    cluster.gossip.see(seen, status)
    cluster.membership.on_gossip_change()
    cluster.membership.on_link_up(N3.identity)
    assert cluster.gossip.called == called


@pytest.mark.asyncio
async def test_the_first_node_records_on_disk_that_it_has_peers_before_admitting_a_second_node(inside: Any) -> None:
    written: list[bool] = []
    cluster = Cluster(inside, record_not_alone=lambda: written.append(cluster.membership.is_alone))
    await cluster.membership.write_me(inside.soon())
    assert cluster.membership.is_alone
    await cluster.join(N2)
    await cluster.join(N3)
    assert written == [True], "on disk before anybody is in"
    assert not cluster.membership.is_alone
    assert not cluster.membership.give_way()
    cluster.piloting.cancel()


@pytest.mark.asyncio
async def test_a_single_node_cluster_refuses_joins_while_it_is_about_to_join_another_cluster(inside: Any) -> None:
    cluster = Cluster(inside, record_not_alone=lambda: None)
    assert cluster.membership.give_way()
    with pytest.raises(NotReady, match="about to join another cluster"):
        await cluster.join(N2)
    assert cluster.membership.is_alone
    cluster.piloting.cancel()


# What the leader does by itself, and that it waits for whatever is under way.


@pytest.mark.asyncio
async def test_a_joining_node_is_not_promoted_before_it_is_reachable(cluster: Cluster) -> None:
    await cluster.join(N4)
    await cluster.looked()
    assert cluster.replica.changes == []
    cluster.alive(N4)
    await cluster.admitted(N4)
    assert cluster.replica.changes == [f"add {N4.identity}"]


@pytest.mark.asyncio
async def test_a_joiner_that_is_removed_while_it_catches_up_gets_no_vote(cluster: Cluster) -> None:
    cluster.alive(N4)
    cluster.replica.catching_up.add(N4.identity)
    await cluster.join(N4)
    await until(lambda: bool(cluster.replica.adding))
    await cluster.membership.remove("n4", cluster.inside.soon())
    cluster.replica.catching_up.clear()
    await cluster.inside.turn()
    await cluster.looked()
    assert cluster.replica.changes == [f"add {N4.identity}"]
    assert N4.identity not in cluster.replica.voters
    assert cluster.names() == ["n1", "n2", "n3"]


@pytest.mark.asyncio
async def test_the_autopilot_does_not_promote_a_member_whose_removal_is_in_progress(cluster: Cluster) -> None:
    """It stands in the directory, is alive and has no vote, until the second half of its removal."""
    cluster.replica.hold = True
    removal = asyncio.ensure_future(cluster.membership.remove("n3", cluster.inside.soon()))
    await until(lambda: N3.identity not in cluster.replica.voters)
    looks = cluster.looks
    for _ in range(20):
        await asyncio.sleep(0.001)
    assert cluster.looks == looks
    cluster.replica.hold = False
    await cluster.inside.turn()
    await removal
    await cluster.looked()
    assert cluster.replica.changes == [f"remove {N3.identity}"]


@pytest.mark.asyncio
async def test_a_member_that_left_gossip_is_removed_at_once_and_the_reason_is_recorded(cluster: Cluster) -> None:
    cluster.gossip.see(N3, Status.LEFT)
    cluster.membership.on_gossip_change()
    await until(lambda: cluster.names() == ["n1", "n2"])
    assert cluster.replica.changes == [f"remove {N3.identity}"]
    last = cluster.pilot.decisions()[-1]
    assert last == {
        "at": "1970-01-01T00:00:00.000+00:00",
        "member": "n3",
        "decision": "remove",
        "reason": "it left",
    }
    assert cluster.gossip.gone == []


@pytest.mark.asyncio
async def test_a_failed_member_stays_a_voter_until_it_is_explicitly_removed(cluster: Cluster) -> None:
    cluster.links.up.discard(N3.identity)
    cluster.gossip.see(N3, Status.FAILED)
    cluster.membership.on_gossip_change()
    await cluster.looked()
    assert cluster.replica.changes == []
    assert [decision["decision"] for decision in cluster.pilot.decisions()] == ["promote", "promote"]
    await cluster.membership.remove("n3", cluster.inside.soon())
    assert cluster.gossip.gone == ["n3"]


@pytest.mark.asyncio
@pytest.mark.parametrize(("incarnation", "gone"), [(N3.identity, ["n3"]), ("n3.0000beef", [])])
async def test_a_removed_member_is_dropped_from_gossip_once_it_stops_responding(cluster, incarnation, gone) -> None:
    cluster.gossip.see(N3)
    cluster.membership.on_gossip_change()
    await cluster.membership.remove("n3", cluster.inside.soon())
    assert cluster.gossip.gone == []
    cluster.gossip.see(MemberInfo(incarnation, "n3", N3.rest, N3.raft), Status.FAILED)
    for _ in range(2):
        cluster.membership.on_gossip_change()
    assert cluster.gossip.gone == gone


@pytest.mark.asyncio
async def test_a_member_removed_by_another_node_is_dropped_from_gossip_once_it_stops_responding(cluster) -> None:
    cluster.gossip.see(N3)
    cluster.membership.on_gossip_change()
    await cluster.membership._store.write([Command(Op.DELETE, key_of(N3.identity))], deadline=cluster.inside.soon())
    cluster.membership.follow()
    for each in (N2, N3):
        cluster.gossip.see(each, Status.FAILED)
    cluster.membership.on_gossip_change()
    assert cluster.gossip.gone == ["n3"]


@pytest.mark.asyncio
async def test_a_failed_promotion_is_retried_but_only_while_the_node_is_leader(cluster: Cluster) -> None:
    cluster.alive(N4)
    await cluster.join(N4)
    cluster.replica.catching_up.add(N4.identity)
    await until(lambda: bool(cluster.replica.adding))
    cluster.replica.adding.pop()[1].fail(MembershipRefused("did not catch up"))
    await until(lambda: bool(cluster.replica.adding))
    cluster.replica.follow(N2.identity)
    cluster.replica.adding.pop()[1].fail(NotLeader("deposed"))
    await cluster.inside.turn()
    await asyncio.sleep(0)
    looks = cluster.looks
    for _ in range(10):
        await cluster.inside.turn()
    assert cluster.looks == looks
    assert cluster.replica.changes == [f"add {N4.identity}"] * 2
    assert [decision["member"] for decision in cluster.pilot.decisions()] == ["n2", "n3", "n4"]


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """To be named before ``cluster``, whose leader begins its tenure at once."""
    for name in ("LOW_DISK_S", "TENURE_S", "ASK_AGAIN_S"):
        monkeypatch.setattr(low_disk, name, 0.0)


@pytest.mark.parametrize(
    ("unready", "heir"),
    [((), N3), ((N3,), N2), ((N2, N3), None)],
    ids=["whoever is furthest", "only one has room", "all disks are full"],
)
@pytest.mark.asyncio
async def test_a_leader_whose_disk_is_nearly_full_hands_over_to_a_voter_with_free_space(
    impatient: None, cluster: Cluster, unready: tuple[MemberInfo, ...], heir: MemberInfo | None
) -> None:
    cluster.unready.update(info.rest for info in unready)
    cluster.replica.match_index[N3.identity] = 100
    cluster.inside.storage.free = 500
    await until(lambda: cluster.pilot.decisions()[-1]["decision"] in ("transfer", "keep"))
    assert cluster.replica.changes == ([] if heir is None else [f"transfer {heir.identity}"])
    last = cluster.pilot.decisions()[-1]
    assert "disk is nearly full: sets are refused until there is room, deletes still work" in last["reason"]
    assert (last["decision"], last["member"]) == (("keep", "n1") if heir is None else ("transfer", heir.name))


@pytest.mark.asyncio
async def test_the_cluster_enables_new_features_only_when_no_member_runs_an_older_version(
    cluster: Cluster,
) -> None:
    machine = cluster.replica.machine
    assert machine.feature_level == features.USUAL  # n1 was alone, and the others came with this version
    with pytest.raises(MembershipRefused, match=r"n4 runs dkv 0\.1\.0, and this cluster admits only"):
        await cluster.join(N4, version="0.1.0")
    machine.feature_level = features.FIRST
    cluster.gossip.see(N3, version="0.1.0")
    cluster.membership.on_gossip_change()
    assert cluster.membership.lagging() == {"n3": "it runs version 0.1.0"}
    entries = len(cluster.replica.payloads)
    await cluster.membership.advance(cluster.inside.soon())
    assert len(cluster.replica.payloads) == entries
    cluster.gossip.see(N3)
    cluster.membership.on_gossip_change()
    await cluster.membership.advance(cluster.inside.soon())
    assert len(cluster.replica.payloads) == entries + 1


@pytest.mark.asyncio
async def test_an_outdated_copy_of_a_node_cannot_rejoin_after_the_node_has_changed_address(cluster: Cluster) -> None:
    moved = MemberInfo(N3.identity, N3.name, "127.0.0.9:1", "127.0.0.9:2")
    cluster.membership.caught_up()
    cluster.gossip.see_moved(moved, 1)
    cluster.membership.on_gossip_change()
    assert cluster.membership.moves.last_of(N3.identity) is None, "the cluster has not accepted the move yet"
    await cluster.join(moved)
    cluster.membership.follow()
    cluster.gossip.see_moved(N3, 0)
    cluster.membership.on_gossip_change()
    assert cluster.links.addresses[N3.identity] == moved.raft
    with pytest.raises(MembershipRefused, match="from before n3 moved"):
        await cluster.join(N3)
    cluster.gossip.see_moved(N3, 2)
    cluster.membership.on_gossip_change()
    assert cluster.links.addresses[N3.identity] == N3.raft, "the member itself may move back"
