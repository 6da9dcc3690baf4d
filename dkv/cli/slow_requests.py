"""Lets a request of an import or export take a long time, while still detecting a cluster that has stopped working.

A slow transfer can look like a hang, because the client cannot see its progress behind a proxy or between nodes. So
such a request gets a long timeout and a thread of its own. While it is unanswered, small requests check that the
cluster still answers and has a majority.
"""

import time
from collections.abc import Collection, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, Final

from dkv.cli.commands import TIMEOUT_S
from dkv.client import tooling
from dkv.client.requests import calls
from dkv.client.sync import Client
from dkv.client.transport.pool_sync import Connection
from dkv.errors import DkvError, NoLeader, Timeout, Unreachable
from dkv.runtime.daemon_thread import in_thread

SLOW_TIMEOUT_S: Final = 120.0
"""The long timeout for one batch of an import or one page of an export.

The request is given up sooner if the cluster stops answering liveness checks. One attempt gets half of this time, and
that half is the maximum timeout that a node accepts.
"""

CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = TIMEOUT_S - CHECK_INTERVAL_S
"""The interval and timeout of the liveness checks that are sent while a slow request is unanswered.

They add up to a command's default timeout, so a hung cluster is detected as quickly as by any other command.
"""

ELECTION_POLL_S: Final = 0.2
"""The interval at which a liveness check polls while a Raft group has no leader. It polls a few times per election."""

PROGRESS_BYTES_MIN: Final = 16 * 1024
"""A request counts as making progress if it transfers this many bytes in one check interval.

That is more than a TLS handshake and a liveness check transfer.
"""


def check_alive(client: Client, node: str | None, timeout_s: float) -> DkvError | None:
    """Check that the cluster still answers, by asking ``node``, or any node if that is None.

    Return an error if the node does not answer, or if a Raft group has neither a leader nor a majority.
    """
    try:
        tooling.run_call(client, calls.leader(), node, timeout_s)
    except (Timeout, Unreachable) as error:
        return error
    except NoLeader as error:
        if _lacks_majority(client, error.node):  # Otherwise heartbeats may only be waiting behind the transfer.
            return error
    except DkvError:
        pass  # A refusal is an answer.
    else:
        return _check_groups(client, node, timeout_s)
    return None


def _check_groups(client: Client, node: str | None, timeout_s: float) -> NoLeader | None:
    """Return an error if a Raft group that holds keys stays without a leader for ``timeout_s``, and lacks a
    majority.
    """
    deadline = time.monotonic() + timeout_s
    with suppress(DkvError):
        while (groups := _leaderless_groups(client, node)) and time.monotonic() < deadline:
            time.sleep(ELECTION_POLL_S)
        for group in groups:
            if not _reaches_majority(
                tooling.run_call(client, calls.nodes(), node, CHECK_INTERVAL_S), group["replicas"]
            ):
                replicas = ", ".join(group["replicas"])
                return NoLeader(f"Group {group['id']} has no leader, and no majority of {replicas} is reachable.")
    return None


def _leaderless_groups(client: Client, node: str | None) -> list[dict[str, Any]]:
    table = tooling.run_call(client, calls.shards(figures=False), node, CHECK_INTERVAL_S)
    return [group for group in table["groups"] if group["slots"] and not group["leader"]]


def _lacks_majority(client: Client, node: str | None) -> bool:
    try:
        view = tooling.run_call(client, calls.nodes(), node, CHECK_INTERVAL_S)
    except DkvError:
        return False
    return not _reaches_majority(view, view["voters"])


def _reaches_majority(view: Mapping[str, Any], voters: Collection[str]) -> bool:
    reached = [member for member in view["members"] if member["reachable"] and member["id"] in voters]
    return 2 * len(reached) > len(voters)


def wait_while_alive(
    client: Client,
    request: Future[Any],
    node: str | None = None,
    *,
    is_at_leader: bool = False,
    timeout_s: float = CHECK_TIMEOUT_S,
) -> None:
    """Wait until ``request`` has ended, and check meanwhile that the cluster still answers.

    Each check has the timeout ``timeout_s``. If a check fails, its error is raised. But a failed check is ignored if
    the client was transferring data at the time, since the check may just have been stuck behind that data on a slow
    link.
    """
    while wait([request], CHECK_INTERVAL_S).not_done:
        error, has_progress = _check_beside_transfer(client, node, timeout_s)
        if has_progress or request.done():
            continue
        if error is not None:
            raise error
        if is_at_leader and tooling.session_of(client).nodes.is_direct:
            in_thread(lambda: _check_link_to_leader(client))


def _check_link_to_leader(client: Client) -> None:
    """Check that this client can reach the leader, and otherwise mark the leader as unreachable.

    The client then resends its unanswered writes through a follower. Without this check, it would do so only when they
    time out after half a minute.
    """
    leader = tooling.run_call(client, calls.leader(), None, CHECK_TIMEOUT_S)["rest"]
    try:
        tooling.run_call(client, calls.leader(), leader, CHECK_TIMEOUT_S / 2)
    except Timeout, Unreachable:
        tooling.note_unreachable(client, leader)


def _check_beside_transfer(client: Client, node: str | None, timeout_s: float) -> tuple[DkvError | None, bool]:
    """Check that the cluster still answers (``check_alive``), while other requests may be transferring data.

    Returns the check's error or None, and whether one of those requests made progress during the check.
    """
    before = _transferred_bytes(client)
    check = in_thread(lambda: check_alive(client, node, timeout_s))
    has_progress = False
    while True:
        is_done = bool(wait([check], CHECK_INTERVAL_S).done)
        after = _transferred_bytes(client)
        has_progress |= any(after.get(each, 0) - count >= PROGRESS_BYTES_MIN for each, count in before.items())
        if is_done:
            return check.result(), has_progress
        before = after


def _transferred_bytes(client: Client) -> dict[tuple[Connection, int], int]:
    """Return how many bytes each connection with an open request has transferred so far.

    The keys are pairs of a connection and the number of requests that it has carried. So a retry gets a new key, and
    its bytes are not mistaken for progress of the original request.
    """
    return {(each, each.request_count): each.transferred_bytes() for each in tooling.pool_of(client).busy_connections()}
