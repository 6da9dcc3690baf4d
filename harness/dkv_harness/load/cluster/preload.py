"""Writes a test's keys before its load. Gets would otherwise find nothing, or the values of an earlier test."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Callable
from typing import TYPE_CHECKING

from dkv_harness.load.clients import records
from dkv_harness.load.clients.targets import NoCluster
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.options.flags import Plan, are_keys_given
from dkv_harness.load.pacing.choices import is_packaged
from dkv_harness.runtime.masking import masked

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment

QUOTA_SHARE_MAX = 0.85
"""The keys that a user asks for must leave the store below this share of its quota, so that it still takes writes."""
PROGRESS_S = 5.0
ONLY_TESTBED = "dkv writes the {:,} of --dkv-keys only to the cluster of --dkv-run-dir, or for a --dkv-workload"
ONLY_WORKLOAD = "here only --dkv-workload does that"


class Preload:
    """The keys of one test. That test may be prepared twice, when Locust starts and when the load does."""

    def __init__(self, options: Namespace, say: Callable[[str], None]) -> None:
        self._options = options
        self._say = say
        self._tried_for: tuple[str | None, int, int] | None = None
        """The host, the number of keys and the size of values."""
        self.why_not = ""
        """Why the keys were not written, if a user would expect that."""
        self.stored_keys: int | None = None
        """The number of all keys in the store before the load, if the store tells it."""
        self.counted_keys: int | None = None
        """The same, or only the keys under the users' prefix if the access token may not count the others."""
        self.prefixed_keys: int | None = None
        """The number of keys under the users' prefix. It is not counted if ``stored_keys`` tells enough."""

    @property
    def is_done(self) -> bool:
        return self._tried_for is not None and not self.why_not

    def forget(self) -> None:
        """Note that a load has changed the keys."""
        self._tried_for = None

    def prepare(self, cluster: UnderLoad, environment: Environment, plan: Plan) -> None:
        """Write the keys where that does no harm, and otherwise note why not. Raises NoCluster only for a workload.

        Only a workload writes to a cluster outside the testbed. A locustfile's users may have keys of their own, so
        they get only the keys that the user has asked for.
        """
        options = self._options
        has_given_keys = plan.has_our_users and are_keys_given(options)
        knows_keys = plan.has_our_users and all(map(is_packaged, environment.user_classes))
        if plan.workload:
            self.write(cluster, environment.host, plan)
        elif cluster.run_dir and (has_given_keys or knows_keys):
            self.write_if_fitting(cluster, environment.host, plan)
        elif has_given_keys:
            self._skip(cluster, ONLY_TESTBED.format(options.dkv_keys))
        elif plan.has_our_users and str(options.dkv_value_size).strip():
            self._skip(cluster, "here only --dkv-keys does that" if cluster.run_dir else ONLY_WORKLOAD)
        else:
            self._skip(cluster, "")

    def _skip(self, cluster: UnderLoad, why_not: str) -> None:
        """Note that this test gets no preload. The keys are counted only for a KvUser with ``--dkv-keys``."""
        self._tried_for = None
        self.why_not = why_not
        self.stored_keys = None
        self.counted_keys = None
        self.prefixed_keys = None
        if why_not and are_keys_given(self._options):
            self._count(cluster)

    def _count(self, cluster: UnderLoad) -> None:
        self.stored_keys = cluster.key_count()
        needs_prefixed = self.why_not or self.stored_keys is None
        self.prefixed_keys = cluster.key_count(records.PREFIX) if needs_prefixed else None
        self.counted_keys = self.prefixed_keys if self.stored_keys is None else self.stored_keys

    def write_if_fitting(self, cluster: UnderLoad, host: str | None, plan: Plan) -> None:
        """Write the keys, unless that would leave the store too little room, or take long without being asked for."""
        if self._tried_for == self._wanted(host, plan):
            return
        if obstacle := self._obstacle(cluster, plan):
            self._tried_for = None
            self.why_not = obstacle
            self._count(cluster)
        else:
            self.write(cluster, host, plan)

    def _obstacle(self, cluster: UnderLoad, plan: Plan) -> str:
        keys = self._options.dkv_keys
        room_bytes = min(records.FILL_BYTES_MAX, records.FILL_QUOTA_SHARE_MAX * cluster.quota_bytes())
        if keys <= records.fillable_keys(plan.value_bytes, room_bytes):
            return ""
        if not are_keys_given(self._options):
            return "so much data is written only if --dkv-keys is given"
        share = cluster.quota_share_after(keys, plan.value_bytes)
        if share is None:
            return "the cluster did not tell whether they fit"
        if share >= QUOTA_SHARE_MAX:
            return f"{keys:,} keys would fill {share:.0%} of the quota, and the limit is {QUOTA_SHARE_MAX:.0%}"
        return ""

    def _wanted(self, host: str | None, plan: Plan) -> tuple[str | None, int, int]:
        return host, self._options.dkv_keys, plan.value_bytes

    def write(self, cluster: UnderLoad, host: str | None, plan: Plan) -> None:
        """Write each key once. Raises NoCluster only for a workload, since any other test can do without the keys."""
        options = self._options
        wanted = self._wanted(host, plan)
        if self._tried_for == wanted:
            return
        name = options.dkv_system
        if plan.workload:
            name = f"{options.dkv_workload} ({plan.workload.title})"
        self._say(f"{name}: preloading {options.dkv_keys:,} records")
        self.why_not = ""
        try:
            cluster.fill("v" * plan.value_bytes, self._progress(name))
        except NoCluster as error:
            if plan.workload:
                raise
            self.why_not = "the cluster did not accept them"
            self._say(masked(f"{name}: {error}"))
        self._tried_for = wanted
        self._count(cluster)

    def _progress(self, name: str) -> Callable[[int], None]:
        keys = self._options.dkv_keys
        began_s = said_s = time.monotonic()

        def show(sent: int) -> None:
            nonlocal said_s
            if time.monotonic() - said_s >= PROGRESS_S and sent < keys:
                said_s = time.monotonic()
                left_s = (said_s - began_s) * (keys - sent) / sent
                print(f"{name}: sent {sent:,} of {keys:,} records, about {left_s:,.0f} s left", file=sys.stderr)

        return show
