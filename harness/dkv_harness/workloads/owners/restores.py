"""Holds a cluster that was restored from a backup to what the manual says the new cluster has."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from dkv_harness.errors import HarnessError
from dkv_harness.workloads.owners.model.operations import Listing, Window
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.model.reads import judge_listing
from dkv_harness.workloads.owners.owner import Owner
from dkv_harness.workloads.owners.reader import PAGES_MAX, Level, Reader, listing_of
from dkv_harness.workloads.owners.session import Session
from dkv_harness.workloads.owners.wire import request
from dkv_harness.workloads.owners.writer import repeat

REVISION_GAP = 10**9
LOCK_TTL_S = 10**6
"""Longer than any run, also on a fast clock."""
REPEATED_WRITES = 10
SCANS_MAX = 20
SCAN_PAUSE_S = 0.2
"""A scan that fails is begun again, since a starved machine may let a page time out."""


@dataclass(frozen=True)
class Original:
    """What a client had of the original cluster before any backup: a lock, a cursor, and the cluster's id."""

    lock_path: str
    fencing_token: int
    cursor: str
    cluster: str

    @classmethod
    async def meet(cls, session: Session) -> Original | None:
        """Take the lock and the cursor. Returns None if the cluster does not answer."""
        path = f"/v1/locks/{session.prefix}lock"
        page = await session.send(request("GET", "/v1/kv", prefix=session.prefix))
        grant = await session.send(request("PUT", path, id="ann", ttl=LOCK_TTL_S))
        if page.code or grant.code:
            return None
        return cls(path, grant.body["token"], page.body["token"], page.headers["x-dkv-cluster"])

    async def leave(self, session: Session) -> None:
        await session.send(request("DELETE", self.lock_path, id="ann"))

    async def check(self, restored: Session, old_revision: int) -> None:
        """Judge the restored cluster, whose backup has ``old_revision``. Raises ``Broken``."""
        expect = restored.shared.tally.expect
        lock = await restored.send(request("GET", self.lock_path))
        if lock.status in (200, 401):  # The caller's access token is one of the original cluster.
            token = (lock.body.get("holder") or {}).get("token")
            template = "a lock with the fencing token {} is restored as {}"
            expect(Promise.RESTORE, token == self.fencing_token, template, self.fencing_token, lock.body)
        key_path = f"/v1/kv/{restored.prefix}key"
        for field, old, write in (
            ("revision", old_revision, request("PUT", key_path, "new")),
            ("token", self.fencing_token, request("PUT", f"{self.lock_path}-new", id="bob", ttl=1)),
        ):
            if not (response := await restored.send(write)).code:
                new = response.body[field]
                template = "the new {} {} is less than a billion above the old {}"
                expect(Promise.NEW_CLUSTER, new >= old + REVISION_GAP, template, field, new, old)
        for what, status, read in (
            ("cursor", 400, request("GET", "/v1/watch", headers={"Last-Event-ID": self.cursor})),
            ("client", 421, request("GET", key_path, headers={"X-DKV-Cluster": self.cluster})),
        ):
            response = await restored.send(read)
            if response.status in (200, 400, 404, 410, 421):
                expect(Promise.NEW_CLUSTER, response.status == status, "an old {} got {}", what, response.body)


async def check_keys(owner: Owner, restored: Session, began_s: float, ended_s: float) -> int:
    """Judge an owner's keys and ids in a backup of that time. Return their greatest revision. Raises ``Broken``."""
    reader = Reader(restored, owner.timeline, owner.drawing)
    listing = await _whole_listing(reader, Level(Promise.RESTORE, began_s), owner.session.prefix)
    judge_listing(owner.timeline, Window(Promise.RESTORE, began_s, ended_s, restored.shared.clock()), listing)
    earlier = [each for each in owner.writer.settled if each.answered_s < began_s]
    for settled in earlier[-REPEATED_WRITES:]:
        await repeat(restored, settled)
    return max((item.revision for _, item in listing.items), default=0)


async def _whole_listing(reader: Reader, level: Level, prefix: str) -> Listing:
    """Raises ``HarnessError`` if no scan comes to its end, so that keys which nobody has seen do not pass."""
    query = {"prefix": prefix}
    for _ in range(SCANS_MAX):
        pages, _notes = await reader.pages(level, PAGES_MAX, query)
        if pages and pages[-1]["next"] is None:
            return listing_of(pages, query, is_complete=True)
        await asyncio.sleep(SCAN_PAUSE_S)
    raise HarnessError(f"a scan of {prefix!r} on the restored cluster did not complete in {SCANS_MAX} attempts")
