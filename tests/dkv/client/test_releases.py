"""A burst of releases gets through a healthy cluster, and waits no longer than one release for an unreachable one."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import parse_qs, urlsplit

import pytest

from dkv.client import AsyncClient, Client
from dkv.client.kernel.retry import Retry
from dkv.client.locking import releases
from dkv.client.locking.locks import WAITING_TTL_S, give_back
from dkv.client.locking.releases import ATTEMPTS_MAX, IN_FLIGHT_MAX, Release, ReleaseQueue
from dkv.errors import CasMismatch, DkvError, Forbidden, Timeout, UnknownOutcome, Unreachable
from tests.dkv.client.conftest import Answer

TIMEOUT_S = 2.0


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def queue(clock):
    return ReleaseQueue(clock)


def entered(queue, count):
    made = [Release(queue.clock(), TIMEOUT_S) for _ in range(count)]
    for release in made:
        queue.enter(release)
    return made


def test_lock_releases_over_the_concurrency_limit_are_sent_in_arrival_order(queue):
    first, *_, gone, second, third = entered(queue, IN_FLIGHT_MAX + 3)
    queue.leave(gone)
    assert (first.is_admitted, second.is_admitted) == (True, False)
    queue.leave(first)
    assert (gone.is_admitted, second.is_admitted, third.is_admitted) == (False, True, False)


def test_an_unsent_release_frees_its_queue_slot_when_it_is_garbage_collected(queue):
    entered(queue, IN_FLIGHT_MAX)
    assert entered(queue, 1)[0].is_admitted


def test_a_queued_lock_release_does_not_time_out_while_other_releases_keep_succeeding(queue, clock):
    *_, waiting = entered(queue, IN_FLIGHT_MAX + 1)
    clock.now = 60.0
    queue.note_success()
    assert queue.left_s(waiting) == TIMEOUT_S
    clock.now += TIMEOUT_S
    with pytest.raises(Timeout, match="was not sent"):
        queue.left_s(waiting)


def failing(queue, clock, errors, *, others_succeed):
    """Send a release whose attempts each take a second and fail. Returns its error, and the number of attempts."""
    timeouts = []

    def attempt(timeout_s):
        timeouts.append(timeout_s)
        clock.now += 1.0
        if others_succeed:
            queue.note_success()
        raise errors[min(len(timeouts), len(errors)) - 1]

    with pytest.raises(DkvError) as raised:
        releases.send(queue, attempt, TIMEOUT_S)
    return type(raised.value), len(timeouts)


@pytest.mark.parametrize(
    ("errors", "others_succeed", "end"),
    [
        ([Unreachable("No.")], False, (Unreachable, 1)),
        ([Unreachable("No.")], True, (Unreachable, ATTEMPTS_MAX)),
        ([Forbidden("No.")], True, (Forbidden, 1)),
        ([UnknownOutcome("Maybe."), Unreachable("No.")], True, (UnknownOutcome, ATTEMPTS_MAX)),
        ([UnknownOutcome("Maybe."), CasMismatch("No.")], True, (CasMismatch, 2)),
    ],
)
def test_a_failed_release_is_retried_only_while_others_succeed(queue, clock, errors, others_succeed, end):
    assert failing(queue, clock, errors, others_succeed=others_succeed) == end


def test_a_burst_of_releases_from_threads_succeeds_even_if_it_outlasts_the_timeout(queue, clock, monkeypatch):
    def attempt(timeout_s):
        time.sleep(0.001)
        clock.now += TIMEOUT_S / 2
        return True

    monkeypatch.setattr(releases, "IN_FLIGHT_MAX", 1)
    with ThreadPoolExecutor(20) as threads:
        assert all(threads.map(lambda _: releases.send(queue, attempt, TIMEOUT_S), range(40)))


@pytest.mark.asyncio
async def test_a_burst_of_releases_from_tasks_succeeds_even_if_starting_it_outlasts_the_timeout(queue, clock):
    async def attempt(timeout_s):
        deadline = clock.now + timeout_s
        await asyncio.sleep(0)
        if clock.now > deadline:
            raise Timeout("Too late.")
        clock.now += 0.01
        return True

    async def leave_block():
        clock.now += 0.01
        return await releases.send_async(queue, attempt, TIMEOUT_S)

    assert all(await asyncio.gather(*(leave_block() for _ in range(1000))))


@pytest.mark.asyncio
async def test_a_burst_of_releases_to_an_unreachable_cluster_fails_after_one_timeout(queue, clock):
    attempts = []

    async def attempt(timeout_s):
        attempts.append(timeout_s)
        await asyncio.sleep(0.01)
        clock.now = TIMEOUT_S
        raise Unreachable("No.")

    burst = [releases.send_async(queue, attempt, TIMEOUT_S) for _ in range(3 * IN_FLIGHT_MAX)]
    errors = await asyncio.gather(*burst, return_exceptions=True)
    assert all(isinstance(error, DkvError) for error in errors)
    assert len(attempts) == IN_FLIGHT_MAX


KEPT = Answer(body={"token": 7, "ttl": 10.0, "waited": 0.0, "val": "v", "revision": 7})
BLOCKS = {
    "lock 'a' could not be released": lambda client: client.lock("a", timeout=0),
    "ephemeral key 'a' could not be deleted": lambda client: client.ephemeral("a", "v"),
}


@pytest.mark.parametrize("warning", BLOCKS)
@pytest.mark.parametrize("fails", [False, True])
def test_a_release_is_logged_only_if_it_fails(node, caplog, warning, fails):
    node.script = [KEPT, Answer(cut_to=0) if fails else KEPT]
    with Client(node.address, retry=Retry(max_attempts=1)) as client, BLOCKS[warning](client):
        pass
    assert [warning in message for message in caplog.messages] == [True] * fails


def test_a_non_blocking_acquire_requests_the_full_ttl_only_after_it_has_the_lock(node):
    node.script = [KEPT, Answer(body={"token": 7, "ttl": 600.0, "waited": 0.0})]
    with Client(node.address) as client, client.lock("a", ttl=600).acquire(blocking=False):
        asked, renewed = (parse_qs(urlsplit(each.path).query) for each in node.seen)
    assert (float(asked["ttl"][0]), float(renewed["ttl"][0]), renewed["token"]) == (WAITING_TTL_S, 600, ["7"])


def test_cancelled_lock_releases_are_retried_in_a_separate_queue_from_normal_releases():
    client = AsyncClient("127.0.0.1:1")
    call = give_back("a", "me")
    one, other = (client._blocking_client()._session.release_queue(call) for _ in range(2))
    assert one is other
    assert one is not client._session.release_queue(call)
