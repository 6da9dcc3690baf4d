"""Whether the nodes' counters show a client."""

import pytest
from dkv_harness.cluster.access.traffic import Traffic, served_in


def test_only_data_requests_count_as_client_traffic() -> None:
    counts = {"/": 1, "/v1/kv/{key}": 2, "/status": 4, "/v1/shards": 8, "/metrics": 16}
    lines = [f'dkv_http_requests_total{{code="200",route="{route}"}} {count}.0' for route, count in counts.items()]
    assert served_in("\n".join(lines).encode()) == 3
    assert served_in(b'{"code":"UNAUTHORIZED"}') is None


@pytest.mark.parametrize(
    ("polls", "is_absent"),
    [([5, 5], True), ([5, 6, 6], False), ([5, None, 0], True), ([5, 0, 5], False), ([5, 2], False), ([None], False)],
    ids=["idle", "used", "restarted", "restarted and used", "restarted unseen", "unknown"],
)
def test_a_cluster_counts_as_unused_only_if_no_request_counter_has_grown(polls: list, is_absent: bool) -> None:
    first, *later = ({} if count is None else {"n1": count} for count in polls)
    traffic = Traffic(first)
    for served in later:
        traffic.note(served)
    assert traffic.is_absent is is_absent
