"""Writes a load test's keys before the load begins. This is called the *preload*.

Without it, the test's reads would find no values, or values left over from an earlier test.
"""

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
"""The maximum fraction of the store's quota that may be in use after preloading the keys that the user asked for.

The rest must stay free, so that the store still accepts writes.
"""
PROGRESS_S = 5.0
ONLY_TESTBED = "dkv writes the {:,} of --dkv-keys only to the cluster of --dkv-run-dir, or for a --dkv-workload"
ONLY_WORKLOAD = "here only --dkv-workload does that"


class Preload:
    """Writes the keys of one load test before its load begins.

    A test may be prepared twice: when Locust starts, and when the load starts.
    """

    def __init__(self, options: Namespace, say: Callable[[str], None]) -> None:
        self._options = options
        self._say = say
        self._tried_for: tuple[str | None, int, int] | None = None
        """The (host, number of keys, value size) of the last attempted preload, so that the same one is not repeated.

        It is None if the next test needs a new preload.
        """
        self.why_not = ""
        """The reason why no keys were preloaded although the user would expect them, or ""."""
        self.stored_keys: int | None = None
        """The total number of keys in the store before the load, or None if the store does not report it."""
        self.counted_keys: int | None = None
        """The number of keys in the store before the load, as far as they could be counted.

        If the access token may not count all keys, it covers only the keys under the load test's prefix.
        """
        self.prefixed_keys: int | None = None
        """The number of keys in the store that begin with the load test's key prefix.

        It is None if they were not counted, because the total in ``stored_keys`` was sufficient.
        """

    @property
    def is_done(self) -> bool:
        return self._tried_for is not None and not self.why_not

    def forget(self) -> None:
        """Record that a load has changed the keys, so that the next test preloads them again."""
        self._tried_for = None

    def prepare(self, cluster: UnderLoad, environment: Environment, plan: Plan) -> None:
        """Write the test's keys before the load begins, if that is safe. If it is not, record the reason in
        ``why_not``.

        If the plan has a ``workload``, the keys are always written, and a failure raises NoCluster. Without a workload,
        they are written only to a cluster that the testbed runs. If the locustfile also defines its own user classes,
        which may use other keys, they are written only if the user passed ``--dkv-keys``.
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
        """Record that this test gets no preload, for the reason ``why_not``.

        The store's existing keys are counted only if the test has a ``KvUser`` and ``--dkv-keys`` was given.
        """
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
        """Preload the keys, unless they would leave the store too little free space.

        A preload that would take long is also skipped, unless the user has asked for it.
        """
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
        """Preload the test's keys, writing each once.

        A failure raises NoCluster only if the plan has a ``workload``, since any other test can run without the keys.
        """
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
