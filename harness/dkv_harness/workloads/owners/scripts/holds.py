"""The judges of an election's leader and of the end of a block, which ``service`` and ``replies`` share."""

from dkv.client import Holder
from dkv_harness.workloads.owners.model.promises import AnyPromise, ServicePromise
from dkv_harness.workloads.owners.scripts.script import Script

RELEASE_S = 1.0
"""A block that is left this fast has not given up its release, which it does after 2 s."""


def expect_holder(script: Script, promise: AnyPromise, name: str, holder: Holder | None, own: tuple[str, int]) -> None:
    """Judge the ``holder`` that the cluster named while a block with the label and token ``own`` held the lock."""
    script.expect(promise, f"the holder of {name!r}", holder and (holder.label, holder.token), own)


def expect_freed(script: Script, name: str, holder: Holder | None, token: int) -> None:
    """Judge the ``holder`` that the cluster names after the block with ``token`` was left within RELEASE_S."""
    is_free = holder is None or holder.token != token
    script.expect_that(ServicePromise.LOCK_FREED, is_free, f"{name!r} is still held after its block")


def expect_deleted(script: Script, key: str, value: object) -> None:
    """Judge the ``value`` that an ephemeral key has after its block was left within RELEASE_S."""
    script.expect(ServicePromise.KEY_DELETED, f"{key!r} after its block", value, None)
