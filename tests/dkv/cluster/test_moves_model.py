"""The rule for moves in all short histories. The accepted copies are those that hosts.md lists."""

import pytest

from dkv.cluster.precedence import Move
from tests.dkv.cluster import moves_model as model
from tests.dkv.cluster.moves_model import Current, Version16, Version17, explore

pytestmark = pytest.mark.slow

LIMITS = {model.NEVER_SAW, model.LATEST_ADDRESS, model.NO_MOVE, model.LOST_FILE}
WITH_OLD_VERSIONS = LIMITS | {model.OLD_MOVE, model.OLD_PEER}


def check(found, limits):
    assert {finding: history for finding, history in found.items() if finding not in limits} == {}
    assert found.keys() == limits


@pytest.mark.parametrize("revision_offset", [0, 10_000], ids=["one group", "sharded"])
def test_the_newest_directory_is_never_kept_out_and_a_copy_is_accepted_only_in_known_histories(revision_offset):
    current = Current(revision_offset)
    found = explore([(current, current)], 4, (model.WHOLE, model.BRIEF, model.ROW))
    check(found, LIMITS | {model.NOT_ANNOUNCED})


def test_the_same_holds_across_rollbacks_to_0_16():
    current, old = Current(), Version16()
    check(explore([(current, current), (old, old)], 4), WITH_OLD_VERSIONS)


def test_the_same_holds_beside_0_17():
    versions = Current(), Version17()
    found = explore([(mine, theirs) for mine in versions for theirs in versions], 4)
    check(found, WITH_OLD_VERSIONS | {model.OLD_COPY})


@pytest.mark.parametrize(("error", "finding"), [(-1, model.KEPT_OUT), (10 * model.STEP, model.UNEXCUSED)])
def test_the_model_finds_a_rule_that_is_too_strict_or_too_lenient(monkeypatch, error, finding):
    supersedes = Move.supersedes
    monkeypatch.setattr(Move, "supersedes", lambda move, raft, position, _: supersedes(move, raft, position + error))
    current = Current()
    assert finding in explore([(current, current)], 3)
