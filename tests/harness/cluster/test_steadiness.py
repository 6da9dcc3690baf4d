"""When a starting cluster counts as steady."""

from dataclasses import replace

import msgspec
import pytest
from dkv_harness.cluster.steadiness import REBALANCING_S, Steadiness
from dkv_harness.survey.status import Trouble
from dkv_harness.survey.survey import Survey

from tests.harness import sharded
from tests.harness.survey.members import ELECTING, WHOLE, member


def with_trouble(code: str) -> Survey:
    *others, last = WHOLE.members
    status = msgspec.structs.replace(last.status, troubles=(Trouble(code, "n3 has a trouble"),))
    return Survey((*others, replace(last, status=status)))


@pytest.mark.parametrize(
    ("survey", "is_steady"),
    [
        (WHOLE, True),
        (ELECTING, False),
        (Survey((member(1, "leader"), member(2), member(3, None))), False),
        (with_trouble("no_leader"), False),
        (with_trouble("link_down"), False),
        (with_trouble("disk_nearly_full"), True),
    ],
)
def test_startup_waits_only_for_problems_that_resolve_by_themselves(survey: Survey, is_steady: bool) -> None:
    assert Steadiness(is_resumed=True).is_reached(survey, 0.0) is is_steady


def test_a_new_sharded_cluster_is_steady_as_soon_as_it_has_settled() -> None:
    assert Steadiness(is_resumed=False).is_reached(sharded.survey(), 0.0)


def test_a_restarted_sharded_cluster_is_ready_only_after_staying_balanced_for_a_while() -> None:
    settled = sharded.survey()
    rebalancing = sharded.survey(table=msgspec.structs.replace(sharded.TABLE, settled=False))
    surveys = [(settled, 0.0), (rebalancing, 1.0), (settled, 2.0), (settled, 2.1), (settled, 2.0 + REBALANCING_S)]
    steadiness = Steadiness(is_resumed=True)
    assert [steadiness.is_reached(survey, now) for survey, now in surveys] == [False, False, False, False, True]
