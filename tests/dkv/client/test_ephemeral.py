"""An ephemeral key is kept alive, and never touches what another program has written."""

import asyncio
import random
import threading
from contextlib import suppress

import pytest

from dkv.client import AsyncClient, BadArgument, CasMismatch, Client, DkvError, NoLeader, UnknownOutcome
from dkv.client.locking.ephemeral import Registration, _KeyLease
from dkv.client.locking.locks import drive
from dkv.client.locking.renewals import renew_together
from tests.dkv.client.cancelling import cancel, finish_cleanups
from tests.dkv.client.conftest import Answer
from tests.dkv.client.ephemeral_key import Key
from tests.zoo.mutant import Mutant, edit


def lives():
    for seed in range(300):
        key, registration = Key(rng := random.Random(seed)), Registration("k", "v", 10.0)
        drive(registration.registering(5.0), key.run)
        key.is_flaky = True
        for _ in range(8):
            if (fate := rng.randrange(10)) < 3:
                key.owner = None
            elif fate == 3:
                key.owner, key.revision, key.is_taken = "other", key.revision + 1, True
            with suppress(DkvError):
                if not registration.is_lost:
                    drive(registration.renewing(), key.run)
            assert key.is_taken or not registration.is_lost, "its own write was taken for another's"
        key.is_flaky = False
        if seed % 2 and not registration.is_lost:
            for _ in range(2):
                drive(registration.renewing(), key.run)
            assert registration.is_lost or key.owner == "me"
        drive(registration.removing(), key.run)
        assert key.owner != "me", "the key was left behind"


def test_an_expired_ephemeral_key_is_set_again_unless_another_program_wrote_it():
    lives()


@pytest.mark.parametrize("inner", ["changing", "renewing"])
def test_an_overlapping_update_and_renewal_do_not_mark_the_ephemeral_key_as_lost(inner):
    def run(name):
        with suppress(DkvError):
            if name == "renewing":
                drive(registration.renewing(), key.run)
            else:
                drive(registration.changing(value := str(key.rng.random()), 5.0), key.run)
                assert key.value == value

    def once():
        key.meanwhile = lambda: None
        run(inner)

    for seed in range(300):
        key, registration = Key(random.Random(seed)), Registration("k", "v", 10.0)
        drive(registration.registering(5.0), key.run)
        key.is_flaky = True
        for _ in range(8):
            key.meanwhile, key.owner = once, key.owner if key.rng.randrange(4) else None
            run("renewing" if inner == "changing" else "changing")
            assert not registration.is_lost, "its own write was taken for another's"
        key.is_flaky, key.meanwhile = False, lambda: None
        drive(registration.changing("last", 5.0), key.run)
        key.owner = key.value = None
        run("renewing")
        assert key.value == "last"


@pytest.mark.parametrize(
    ("renewal", "raised", "value"),
    [("none", NoLeader, "v"), ("refused", NoLeader, "v"), ("open", UnknownOutcome, "w"), ("done", UnknownOutcome, "w")],
)
def test_a_refused_update_is_unknown_if_a_renewal_may_have_applied_the_same_write(renewal, raised, value):
    """A renewal first sends any pending write, even while the program's own call for that write is still open."""

    def refuse(call, timeout_s):
        raise NoLeader("None.")

    def refuse_after_renewal(call, timeout_s):
        if renewal == "open":
            key.run(*next(renewing))
        elif renewal != "none":
            with suppress(NoLeader):
                drive(renewing, refuse if renewal == "refused" else key.run)
        refuse(call, timeout_s)

    key, registration = Key(random.Random(0)), Registration("k", "v", 10.0)
    drive(registration.registering(5.0), key.run)
    renewing = registration.renewing()
    with pytest.raises(raised):
        drive(registration.changing("w", 5.0), refuse_after_renewal)
    drive(registration.renewing(), key.run)
    assert (key.value, registration.is_lost) == (value, False)


@pytest.mark.parametrize(
    ("method", "old", "new", "finding"),
    [
        ("_extending", "cas=revision", "cas=None", "was touched"),
        ("removing", "cas=self.revision", "cas=None", "was touched"),
        ("renewing", "cas=0", "cas=None", "was touched"),
        ("_settling", "error.outcome is Outcome.NOT_APPLIED", "True", "its own write|left behind"),
        ("_settling", "write.doubts += 1", "write.doubts = 1", "its own write|left behind"),
    ],
)
def test_each_bug_injected_into_ephemeral_keys_is_detected(method, old, new, finding):
    mutant = Mutant(method, old, (edit(Registration, method, (old, new)),))
    with mutant.applied(), pytest.raises(AssertionError, match=finding):
        lives()


STORED = Answer(body={"val": "v", "revision": 7})
TAKEN = Answer(409, {"error": "No.", "code": "CAS_MISMATCH", "outcome": "not_applied", "revision": 9})


def commands(node):
    return [(seen.command["cmd"], seen.command.get("cas")) for seen in node.seen]


def test_an_ephemeral_block_sets_renews_and_finally_deletes_its_key(node):
    with Client(node.address, timeout=60.0) as client:
        with pytest.raises(BadArgument):
            client.ephemeral("k", "v", ttl=0)
        assert client.ephemeral("k", "v", ttl=60).revision == 0, "nothing is written before the block is entered"
        with client.ephemeral("k", "v", ttl=0.03) as key:
            node.wait_for_requests(3)
            assert (key.revision, key.is_lost) == (7, False)
    assert commands(node)[:3] == [("set", None), ("renew", 7), ("renew", 7)]
    assert ("delete", 7) in commands(node)


def test_on_lost_is_called_when_another_program_overwrites_the_ephemeral_key(node, caplog):
    node.script, told = [STORED, TAKEN], threading.Event()
    with Client(node.address, timeout=60.0) as client, client.ephemeral("k", "v", ttl=0.03, on_lost=told.set) as key:
        assert told.wait(60)
        with pytest.raises(CasMismatch, match="Another program"):
            key.check()
    assert set(commands(node)) == {("set", None), ("renew", 7)}
    assert "Another program" in caplog.text


@pytest.mark.parametrize("again", [False, True], ids=["once", "again and again"])
@pytest.mark.parametrize("answered", [0, 1], ids=["while it is set", "while it is deleted"])
def test_an_ephemeral_key_is_deleted_even_if_its_task_is_cancelled(node, answered, again):
    node.script = [STORED] * answered + [Answer(silent=True), STORED]

    async def main():
        async def register():
            async with client.ephemeral("k", "v", ttl=600):
                pass

        async with AsyncClient(node.address, timeout=60.0) as client:
            task = asyncio.create_task(register())
            await asyncio.to_thread(node.wait_for_requests, answered + 1)
            await cancel(task, again=again)

    asyncio.run(main())
    finish_cleanups()
    assert len(node.seen) >= 3
    assert commands(node)[-1] == ("delete", 7)
    assert len({seen.command["id"] for seen in node.seen if seen.command["cmd"] == "set"}) == 1


def test_ephemeral_keys_are_renewed_in_one_batch_in_which_only_the_overwritten_key_is_lost(node):
    registrations = [Registration(name, "v", 600.0) for name in "abc"]
    for revision, registration in enumerate(registrations, 5):
        registration.revision = revision
    leases = [_KeyLease(each, lambda: 0.0, 0.0, None, None, None) for each in registrations]
    replies = [{"val": None, "found": True, "revision": 5}, TAKEN.body, {"val": None, "found": True, "revision": 7}]
    node.script = [Answer(body=replies)]
    with Client(node.address, timeout=60.0) as client:
        errors = dict(renew_together(leases, lambda call, timeout_s: client._run(call, None, 60.0), lambda _: True))
    assert errors == dict.fromkeys(leases)
    [batch] = node.seen
    assert batch.path == "/?atomic=false"
    sent = [(each["cmd"], each["key"], each["cas"], each["ttl"]) for each in batch.command]
    assert sent == [("renew", "a", 5, 600), ("renew", "b", 6, 600), ("renew", "c", 7, 600)]
    assert [each.is_lost for each in registrations] == [False, True, False]
