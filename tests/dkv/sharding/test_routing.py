"""What ``Routing`` keeps of replicas that come and go."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dkv.sharding.routing import Routing


def local_group(repairs):
    return SimpleNamespace(replica=SimpleNamespace(me="n1.00000001", repairs=repairs))


@pytest.mark.plain
def test_repairs_stay_counted_when_their_replica_leaves_and_comes_back():
    routing = Routing(local_group(1), Mock(), Mock(), Mock())
    routing.local[2] = local_group(3)
    routing.remove(2)
    assert (routing.repairs, list(routing.local)) == (4, [1])
    routing.local[2] = local_group(2)
    assert routing.repairs == 6
