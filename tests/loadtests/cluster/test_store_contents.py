"""How a preload paces its requests, and how it estimates a node's memory."""

from types import SimpleNamespace

import pytest
from dkv_harness.load.clients import records
from dkv_harness.load.cluster import store_contents

from dkv.errors import Busy


@pytest.mark.parametrize(("key_s", "largest"), [(1e-6, range(500, 1_001)), (0.005, range(1, 150))])
def test_preload_batches_grow_only_on_a_fast_link(monkeypatch, key_s, largest):
    sent = []
    monkeypatch.setattr(store_contents, "time", SimpleNamespace(monotonic=lambda: key_s * sum(map(len, sent))))
    client = SimpleNamespace(batch=lambda commands, atomic: sent.append(commands) or [])
    store_contents.write(client, records.batches(20_000, "v" * 100), is_sharded=False)
    assert [command["key"] for batch in sent for command in batch] == [*map(records.key, range(20_000))]
    assert max(map(len, sent)) in largest


def test_an_error_in_the_last_command_of_a_preload_is_raised():
    client = SimpleNamespace(batch=lambda commands, atomic: [Busy("too many requests")])
    with pytest.raises(Busy):
        store_contents.write(client, records.batches(1, "v"), is_sharded=True)


def test_the_memory_estimate_of_a_sharded_node_counts_only_its_own_groups():
    memory = {"used_bytes": 100_000, "limit_bytes": 1_000_000}
    client = SimpleNamespace(status=lambda: {"memory": memory}, get=lambda key: None)
    shards = {"slots": [1, 1, 1, 2], "groups": [{"replicas": ["n1"], "slots": 3}, {"replicas": ["n2"], "slots": 1}]}
    assert store_contents.quota_share_after(client, 1_000, 1_000 - store_contents.RECORD_OVERHEAD_BYTES, shards) == 0.85
