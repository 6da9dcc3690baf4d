"""A calm cluster is polled less, and whatever happens to it ends the calm."""

from types import SimpleNamespace

import pytest
from dkv_harness.cluster.access import observe
from dkv_harness.cluster.access.exchange import ANONYMOUS, Reply
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.survey.status import NodeStatus, Peer, Trouble
from dkv_harness.survey.survey import Health
from msgspec.structs import replace

LEADING = NodeStatus("leader", 4, voters=("n1", "n2"), peers={"n2.aa": Peer("n2", last_contact_s=0.4)})


@pytest.fixture
def conditions():
    from dkv_harness.load.cluster import conditions

    return conditions


@pytest.mark.parametrize(
    ("now", "is_unchanged"),
    [
        (replace(LEADING, commit_index=99), True),
        (None, False),
        (replace(LEADING, role="follower"), False),
        (replace(LEADING, term=6), False),
        (replace(LEADING, voters=("n1", "n2", "n3")), False),
        (replace(LEADING, troubles=(Trouble("disk_full", "n1 has no room"),)), False),
        (replace(LEADING, peers={"n2.aa": Peer("n2", last_contact_s=0.7)}), False),
    ],
)
def test_a_change_in_the_cluster_is_detected_from_the_status_of_the_leader(conditions, now, is_unchanged):
    assert conditions.is_unchanged(LEADING, now) is is_unchanged


@pytest.mark.parametrize("disturbance", ["nothing", "a command", "the leader", "a fault"])
def test_all_nodes_are_queried_at_every_poll_until_the_cluster_is_stable(
    conditions, monkeypatch, tmp_path, disturbance
):
    world = SimpleNamespace(now=0.0, asked=[], is_unchanged=True, conditions=[conditions.Condition.of("n1", "leads")])
    monkeypatch.setattr(conditions, "time", SimpleNamespace(monotonic=lambda: world.now))
    poller = conditions.ClusterPoller(RunDir(tmp_path))
    poller._leader_sees_no_change = lambda: world.is_unchanged
    poller._ask_all = lambda: world.asked.append(world.now) or conditions.Poll(list(world.conditions))

    def full_polls_in(seconds):
        world.asked.clear()
        for _ in range(4 * seconds):
            world.now += 0.25
            poller.poll()
        return len(world.asked)

    assert full_polls_in(2) == 8
    full_polls_in(1)
    assert full_polls_in(4) == 2
    if disturbance == "a command":
        poller.run_dir.acts.write_text("{}\n")
    elif disturbance == "the leader":
        world.is_unchanged = False
    elif disturbance == "a fault":  # Given at a fault port, it is in no record, and shows at the next full poll.
        world.conditions.append(conditions.Condition("n2 has a slow disk"))
        full_polls_in(2)
    assert full_polls_in(2) == (1 if disturbance == "nothing" else 8)


def test_the_state_of_nodes_outside_the_testbed_is_derived_from_their_status_replies(conditions, monkeypatch):
    bodies = {
        "a:1": {"role": "leader", "term": 3, "voters": ["n1", "n2"]},
        "b:1": {"role": "leader", "term": 4, "voters": ["n2", "n3"], "troubles": [{"code": "lag", "message": ""}]},
        "c:1": {},
    }
    monkeypatch.setattr(observe, "get_all", lambda asked, *_: [Reply(200, bodies[address]) for address, _ in asked])
    poll = conditions.of_nodes([*bodies], ANONYMOUS)
    of = conditions.Condition.of
    expected = [of("b:1", conditions.LEADS), of("c:1", conditions.SILENT), conditions.Condition("b:1: lag")]
    assert poll == conditions.Poll(expected, ("n2", "n3"))


def test_a_node_that_refuses_the_status_request_is_not_reported_as_unresponsive(conditions, monkeypatch):
    replies = [Reply(403, {"code": "FORBIDDEN"}), Reply(503, {"error": "busy"}), Reply(502, None), None]
    monkeypatch.setattr(observe, "get_all", lambda *_: replies)
    refused, *silent = conditions.of_nodes(["a:1", "b:1", "c:1", "d:1"], ANONYMOUS).conditions
    assert refused == conditions.Condition("the token may not read /status", is_fault=False)
    assert silent == [conditions.Condition.of(address, conditions.SILENT) for address in ("c:1", "d:1")]


@pytest.mark.parametrize(
    ("answering", "text", "health"),
    [
        (["n1", "n2", "n3"], "HEALTHY · leader n1 · term 3 · can lose 1 more of 3", Health.HEALTHY),
        (["n1", "n2", "n3", "n1"], "HEALTHY · leader n1 · term 3 · can lose 1 more of 3", Health.HEALTHY),
        (["n1", "n2", None], "DEGRADED · leader n1 · term 3 · can lose 0 more of 3", Health.DEGRADED),
        ([None, "n2", None], "NO QUORUM · term 3 · 1 of 3 voters must come back before it can serve", Health.NO_QUORUM),
        ([None, None, None], "DOWN · 2 of 3 voters must come back before it can serve", Health.DOWN),
        (["n1"], "health unknown · only 1 of 3 voters can be asked", None),
    ],
)
def test_the_headline_is_computed_for_nodes_that_are_known_only_by_address(
    conditions, monkeypatch, answering, text, health
):
    def reply(name):
        role = "leader" if name == "n1" else "follower"
        return Reply(200, {"role": role, "term": 3, "voters": ["n1", "n2", "n3"], "identity": f"{name}.aa"})

    monkeypatch.setattr(observe, "get_all", lambda *_: [name and reply(name) for name in answering])
    addresses = [f"a:{port}" for port in range(len(answering))]
    poll = conditions.of_nodes(addresses, ANONYMOUS)
    assert (poll.headline, poll.nodes) == ((text, health), addresses)


@pytest.mark.parametrize(
    ("node", "body", "answers"),
    [
        ("n1", {"role": "follower"}, True),
        ("n1", {"role": ""}, False),
        ("n1", None, False),
        ("n9", {"role": "x"}, False),
    ],
)
def test_a_node_counts_as_started_once_its_status_reply_has_a_role(
    conditions, monkeypatch, tmp_path, node, body, answers
):
    monkeypatch.setattr(conditions.security, "credentials", lambda _: ANONYMOUS)
    monkeypatch.setattr(conditions, "exchange", lambda *_, **__: Reply(200, body))
    poller = conditions.ClusterPoller(RunDir(tmp_path))
    poller._addresses = {"n1": "a:1"}
    assert poller.answers(node) is answers
