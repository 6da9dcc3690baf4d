"""The clients that share a chaos run must not meet in their keys."""

from itertools import permutations

from dkv_harness.checker import mirrors
from dkv_harness.workloads import kept_keys, watchers
from dkv_harness.workloads.owners import workload as owners
from dkv_harness.workloads.owners.replies import workload as replies
from dkv_harness.workloads.owners.service import workload as service


def test_no_clients_keys_lie_under_the_prefix_of_another():
    prefixes = [each.PREFIX for each in (watchers, mirrors, kept_keys, owners, replies, service)]
    assert [(key, prefix) for key, prefix in permutations(prefixes, 2) if key.startswith(prefix)] == []
