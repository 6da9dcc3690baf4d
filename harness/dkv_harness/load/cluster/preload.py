"""Writes a test's keys before its load. Gets would otherwise find nothing, or the values of an earlier test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dkv_harness.load.clients import records
from dkv_harness.load.clients.targets import NoCluster
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.options.flags import Plan
from dkv_harness.runtime.masking import masked


class Preload:
    """The keys of one test. That test may be prepared twice, when Locust starts and when the load does."""

    def __init__(self, options: Any, say: Callable[[str], None]) -> None:
        self._options = options
        self._say = say
        self._tried_for: tuple[str, int, int] | None = None
        """The host, the number of keys and the size of values."""
        self.why_not = ""
        """Why the keys were not written, if a user would expect that."""

    @property
    def is_done(self) -> bool:
        return self._tried_for is not None and not self.why_not

    def forget(self) -> None:
        """Note that a load has changed the keys."""
        self._tried_for = None

    def write_if_small(self, cluster: UnderLoad, host: str, plan: Plan) -> None:
        """Write the keys, unless that would take long or leave the store too little room."""
        room_bytes = min(records.FILL_BYTES_MAX, records.FILL_QUOTA_SHARE_MAX * cluster.quota_bytes())
        keys_max = records.fillable_keys(plan.value_bytes, room_bytes)
        if self._options.dkv_keys <= keys_max:
            self.write(cluster, host, plan)
        else:
            self.why_not = f"that needs --dkv-keys {keys_max} or fewer"

    def write(self, cluster: UnderLoad, host: str, plan: Plan) -> None:
        """Write each key once. Raises NoCluster only for a workload, since any other test can do without the keys."""
        options = self._options
        wanted = (host, options.dkv_keys, plan.value_bytes)
        if self._tried_for == wanted:
            return
        name = options.dkv_system
        if plan.workload:
            name = f"{options.dkv_workload} ({plan.workload.title})"
        self._say(f"{name}: writing {options.dkv_keys:,} records first")
        self.why_not = ""
        try:
            cluster.fill("v" * plan.value_bytes)
        except NoCluster as error:
            if plan.workload:
                raise
            self.why_not = "the cluster did not take them"
            self._say(masked(f"{name}: {error}"))
        self._tried_for = wanted
