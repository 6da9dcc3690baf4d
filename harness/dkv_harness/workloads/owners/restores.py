"""Checks that a cluster which was restored from a backup has what the manual promises for such a cluster."""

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
"""The TTL of the lock that is taken before the backups. It outlasts any run, even if a node's clock runs fast."""
REPEATED_WRITES = 10
SCANS_MAX = 20
SCAN_PAUSE_S = 0.2
"""The pause before a failed scan is started again. A page may time out just because the machine is overloaded."""


@dataclass(frozen=True)
class Original:
    """The items that a client obtained from a cluster before any backup was taken: a lock, a scan cursor and the
    cluster's id.

    They are later presented to a cluster that was restored from a backup, to check how it treats them.
    """

    lock_path: str
    fencing_token: int
    cursor: str
    cluster: str

    @classmethod
    async def meet(cls, session: Session) -> Original | None:
        """Take a lock and a scan cursor from the original cluster. Return None if the cluster does not answer."""
        path = f"/v1/locks/{session.prefix}lock"
        page = await session.send(request("GET", "/v1/kv", prefix=session.prefix))
        grant = await session.send(request("PUT", path, id="ann", ttl=LOCK_TTL_S))
        if page.code or grant.code:
            return None
        return cls(path, grant.body["token"], page.body["token"], page.headers["x-dkv-cluster"])

    async def leave(self, session: Session) -> None:
        await session.send(request("DELETE", self.lock_path, id="ann"))

    async def check(self, restored: Session, old_revision: int) -> None:
        """Check how the restored cluster treats the original cluster's lock, cursor and id. Raises ``Broken``.

        ``old_revision`` is a revision that the backup contains.
        """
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
    """Check an owner's keys and idempotency ids in a cluster restored from a backup. Raises ``Broken``.

    The backup was taken between ``began_s`` and ``ended_s``. Return the highest revision of the keys.
    """
    reader = Reader(restored, owner.timeline, owner.drawing)
    listing = await _whole_listing(reader, Level(Promise.RESTORE, began_s), owner.session.prefix)
    judge_listing(owner.timeline, Window(Promise.RESTORE, began_s, ended_s, restored.shared.clock()), listing)
    earlier = [each for each in owner.writer.settled if each.answered_s < began_s]
    for settled in earlier[-REPEATED_WRITES:]:
        await repeat(restored, settled)
    return max((item.revision for _, item in listing.items), default=0)


async def _whole_listing(reader: Reader, level: Level, prefix: str) -> Listing:
    """Scan all keys under ``prefix``, and start again if a scan fails.

    Raises ``HarnessError`` if no scan completes, so that the check cannot pass without having seen the keys.
    """
    query = {"prefix": prefix}
    for _ in range(SCANS_MAX):
        pages, _notes = await reader.pages(level, PAGES_MAX, query)
        if pages and pages[-1]["next"] is None:
            return listing_of(pages, query, is_complete=True)
        await asyncio.sleep(SCAN_PAUSE_S)
    raise HarnessError(f"a scan of {prefix!r} on the restored cluster did not complete in {SCANS_MAX} attempts")
