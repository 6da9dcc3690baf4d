"""What an admin does with the history after a mistake. The tests share a sharded node, and each has its own prefix."""

import asyncio
import re
import shlex
from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import count
from types import SimpleNamespace

import pytest

from dkv.client import AsyncClient, Client, Delete, Forbidden, Incr, KeyNotFound, Set, TxnFailed
from dkv.client.requests.changes import Listing
from dkv.kv.versions.recording import VERSIONS_MAX
from tests.system import commands
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
ROOT = "a-root-token-of-sufficient-length"
LONG = "setting: value\n" * 200
NUMBERS = count()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    folder = tmp_path_factory.mktemp("incidents")
    (folder / "root.token").write_text(ROOT)
    token_file = ("--token-file", str(folder / "root.token"))
    process = Process(folder, "n1", "--groups", "3", *token_file)
    try:
        rest = process.wait_ready().ready["rest"]
        with Client(rest, PATIENCE_S, token=ROOT) as client:
            settle(client)
            yield SimpleNamespace(rest=rest, client=client, options=("-n", rest, "--timeout", PATIENCE_S, *token_file))
    finally:
        process.close()


@pytest.fixture
def client(node: SimpleNamespace) -> Client:
    return node.client


@pytest.fixture
def dkv(node: SimpleNamespace) -> Callable:
    return lambda *words, code=0: commands.dkv(*words, *node.options, code=code)


@pytest.fixture
def kept(client: Client) -> str:
    """A new prefix whose history is kept."""
    prefix = f"c{next(NUMBERS):02}/"
    client.keep_history(prefix, DAY)
    return prefix


def stored(client: Client, prefix: str) -> dict[str, object]:
    return {item.key.removeprefix(prefix): item.value for item in client.scan(prefix)}


def newest_time(client: Client, prefix: str) -> str:
    return client.changes(prefix, prefix=True, limit=1)[0].time.isoformat()


def test_the_undo_of_a_flag_leaves_its_neighbours_alone_and_can_be_undone(client, dkv, kept):
    flag = f"{kept}flag"
    for key, value in (("", "on"), ("-timeout", "5"), ("", "off"), ("-timeout", "30"), ("-v2", "new")):
        client.set(flag + key, value)
    flipped_at = dkv("history", "show", flag).stdout.split()[0]
    assert dkv("get", flag, "--at", flipped_at).stdout == "on"
    assert dkv("history", "undo", flag, "--dry-run").stdout.splitlines() == [
        f"undo of {flipped_at}  root",
        f'  {flag}  "off" -> "on"',
        "dry run: 1 key would be written back",
    ]
    assert client.get(flag) == "off"
    assert dkv("history", "undo", flag).stdout.endswith('"off" -> "on"\nok, 1 key written back\n')
    assert stored(client, flag) == {"": "on", "-timeout": "30", "-v2": "new"}
    assert '"val": "off"' in dkv("history", "undo", flag, "-o", "json").stdout
    assert client.get(flag) == "off"


def test_get_tells_a_key_that_had_no_value_from_one_whose_past_is_unknown(client, dkv, kept):
    client.set(f"{kept}a", "1")
    created_at = newest_time(client, kept)
    assert "had no value" in dkv("get", f"{kept}a", "--at", created_at, code=1).stderr
    assert "reaches back only to" in dkv("get", f"{kept}a", "--at", "1h", code=4).stderr
    assert "is not kept" in dkv("get", "other", "--at", created_at, code=4).stderr
    client.purge_history(f"{kept}a")
    assert "is unknown" in dkv("get", f"{kept}a", "--at", created_at, code=4).stderr


def test_an_undo_refuses_a_key_that_has_changed_since_unless_it_is_forced(client, dkv, kept):
    client.batch([Set(f"{kept}a", b"\xff"), Set(f"{kept}b", "1"), Set(f"{kept}c", "1")])
    client.batch([Delete(f"{kept}a"), Incr(f"{kept}b"), Incr(f"{kept}b"), Set(f"{kept}d", "1"), Set("outside", "1")])
    undo = ("history", "undo", kept, "--prefix", "--at", newest_time(client, kept))
    client.batch([Set(f"{kept}b", "later"), Set(f"{kept}c", "later")])
    assert f"'{kept}b' changed after that request" in dkv(*undo, code=1).stderr
    assert stored(client, kept) == {"b": "later", "c": "later", "d": "1"}
    assert "at exactly" in dkv(*undo[:-1], "1s", code=1).stderr
    dkv(*undo, "--force")
    assert (stored(client, kept), client.get("outside")) == ({"a": b"\xff", "b": "1", "c": "later"}, "1")


def test_a_large_undo_says_that_it_is_not_atomic_and_a_repetition_finishes_it(client, dkv, kept):
    before = {f"{number:03}": str(number) for number in range(300)}
    client.batch([Set(kept + key, value) for key, value in before.items()])
    client.delete_prefix(kept)
    advice = dkv("history", "undo", kept, "--prefix", "--dry-run").stderr
    assert "3 transactions" in advice
    client.undo(f"{kept}0", prefix=True)  # As if an attempt had ended after these keys.
    assert "ok, 200 keys" in dkv("history", "undo", kept, "--prefix", *advice.split()[-2:]).stdout
    assert stored(client, kept) == before


def test_an_undo_revives_no_key_whose_ttl_has_run_out(client, dkv, kept):
    client.batch([Set(f"{kept}short", "1", ttl=0.001), Delete(f"{kept}short")])
    client.set(f"{kept}long", "1", ttl=DAY)
    client.set(f"{kept}short", "1", ttl=DAY)
    client.batch([{"cmd": "renew", "key": f"{kept}short", "ttl": 0.001}, Delete(f"{kept}short"), Delete(f"{kept}long")])
    assert f"TTL has run out: '{kept}short'" in dkv("history", "undo", kept, "--prefix").stderr
    assert stored(client, kept) == {"long": "1"}
    assert 0 < client.get_row(f"{kept}long", meta=True).ttl < DAY.total_seconds()


def test_an_undo_compares_whole_values_and_works_after_the_history_is_off(client, kept):
    key = f"{kept}file"
    for end in "12":
        client.set(key, LONG + end)
    time = client.changes(key)[0].time
    client.set(key, f"{LONG}3")
    with pytest.raises(TxnFailed, match="changed after that request"):
        client.undo(key, at=time)
    client.set(key, f"{LONG}2")
    assert client.undo(key, at=time).changes[0].new.value == f"{LONG}1"
    client.stop_history(kept)
    assert client.undo(key, dry_run=True).changes[0].new.value == f"{LONG}2"
    client.set(key, f"{LONG}not recorded")
    with pytest.raises(TxnFailed, match="may have changed"):
        client.undo(key)
    client.undo(key, force=True)
    assert client.get(key) == f"{LONG}2"


def test_an_undo_refuses_a_request_that_has_lost_some_of_its_versions(client, kept):
    client.batch([Set(kept + key, "0") for key in ("busy", "purged", "quiet")])
    time = client.changes(f"{kept}quiet")[0].time
    client.batch([Incr(f"{kept}busy")] * VERSIONS_MAX)
    client.purge_history(f"{kept}purged")
    with pytest.raises(TxnFailed, match=f"may also have changed '{kept}busy', '{kept}purged'"):
        client.undo(kept, prefix=True, at=time)
    assert [each.key for each in client.undo(kept, prefix=True, at=time, force=True).changes] == [f"{kept}quiet"]


def test_after_off_an_undo_of_a_prefix_overwrites_nothing_unless_it_is_given_the_time(client, dkv, kept):
    client.batch([Set(f"{kept}old/{name}", "1") for name in "ab"])
    client.delete_prefix(f"{kept}old/")
    client.set(f"{kept}precious", "1")
    client.stop_history(kept)
    client.purge_history(f"{kept}old/b")
    assert "may have changed more keys" in dkv("history", "undo", f"{kept}old/", "--prefix").stderr
    assert "undone already" in dkv("history", "undo", f"{kept}old/", "--prefix").stderr
    advice = dkv("history", "undo", kept, "--prefix", code=1).stderr
    assert stored(client, kept) == {"old/a": "1", "precious": "1"}
    dkv("history", "undo", kept, "--prefix", *re.search(r"--at \S+", advice)[0].split())
    assert stored(client, kept) == {"old/a": "1"}


def test_an_undo_does_not_take_a_later_deletion_for_an_expiry(client, kept):
    key = f"{kept}a"
    client.set(key, "permanent")
    client.set(key, "temporary", ttl=0.001)
    time = client.changes(key)[0].time
    client.set(key, "later")
    client.delete(key)
    with pytest.raises(TxnFailed, match="changed after that request"):
        client.undo(key, at=time)


def test_an_undo_needs_only_the_rights_to_read_and_write_its_keys(node, client, kept):
    client.batch([Set(f"{kept}own/a", "1"), Set(f"{kept}other", "1")])
    token = client.create_token("ann", read=kept, write=f"{kept}own/")

    async def run() -> None:
        async with AsyncClient(node.rest, PATIENCE_S, token=token) as ann:
            with pytest.raises(Forbidden):
                await ann.undo(kept, prefix=True)
            with pytest.raises(KeyNotFound):
                await ann.undo(f"{kept}own/none")
            assert (await ann.undo(f"{kept}own/", prefix=True)).author == "root"

    asyncio.run(run())
    assert stored(client, kept) == {"other": "1"}
    assert client.changes(f"{kept}own/a")[0].author == "ann"


def test_a_longer_retention_keeps_the_way_back(client, dkv, kept):
    client.set(f"{kept}a", "1")
    client.delete_prefix(kept)
    for keep in ("7d", "30d"):
        assert "still expire after" in dkv("history", "on", kept, "--keep", keep).stdout
    assert '"val":"1"' in dkv("export", kept, "--at", newest_time(client, kept)).stdout


def test_turning_the_history_off_says_what_that_ends(dkv, kept):
    assert "ends --at" in dkv("history", "off", kept).stdout
    assert "is not kept" in dkv("export", kept, "--at", "1s", code=1).stderr


def test_show_compares_whole_values_or_says_that_it_cannot(client, dkv, kept):
    key = f"{kept}file"
    for size in (10, 99, 55):
        client.set(key, f"{LONG * 5}size: {size}")

    def differences() -> list[str]:
        return dkv("history", "show", key).stdout.splitlines()[1:4:2]

    assert [re.findall(r"size: (\d+)", line) for line in differences()] == [["99", "55"], ["10", "99"]]
    client.stop_history(kept)
    client.set(key, f"{LONG * 5}not recorded")
    assert differences()[0].endswith("-> (too long to compare)")


def test_show_says_when_older_versions_were_dropped(client, dkv, kept):
    client.batch([Incr(f"{kept}busy")] * VERSIONS_MAX)
    assert dkv("history", "show", kept, "--prefix").stderr == ""
    client.incr(f"{kept}busy")
    assert f"Older versions of '{kept}busy' were dropped" in dkv("history", "show", kept, "--prefix").stderr
    assert dkv("history", "show", kept, "--prefix", "--since", newest_time(client, kept)).stderr == ""


@pytest.mark.parametrize("command", ["export", "show", "undo"])
def test_only_the_values_of_the_versions_that_are_needed_are_fetched(client, dkv, kept, command, monkeypatch):
    for number in range(3):
        client.batch([Set(f"{kept}{name}", f"{number}") for name in "abc"])
    client.set(f"{kept}b", "mistake")
    words = {
        "export": ("export", kept, "--at", newest_time(client, kept)),
        "show": ("history", "show", kept, "--prefix", "--limit", 1),
        "undo": ("history", "undo", kept, "--prefix"),
    }[command]
    fetched = []
    add = Listing.add

    def noting(listing: Listing, page) -> None:
        fetched.extend(each.new.value for each in page.changes if each.new)
        add(listing, page)

    monkeypatch.setattr(Listing, "add", noting)
    result = dkv(*words)
    assert fetched == ["mistake"]
    assert ("The cluster is sharded" in result.stderr) == (command == "export")


def test_a_listing_since_a_time_steps_over_each_keys_older_versions(client, kept):
    client.batch([Incr(f"{kept}{name}") for name in "ab" * 5])
    client.batch([Incr(f"{kept}{name}") for name in "ab"])
    listing = Listing(kept, True, client.changes(f"{kept}a")[0].time)
    listing._query["limit"] = "1"
    listing.call = listing._page(listing._query)
    for _ in range(3):
        if listing.call is not None:
            listing.add(client._run(listing.call))
    assert (listing.call, [each.new.value for each in listing.newest_first()]) == (None, ["6", "6"])


@pytest.mark.parametrize(
    "typed",
    [
        "history show {}",
        "history show {}*",
        "history show {}* --prefix",
        "history undo {} --dry-run",
        "history purge {}*",
        "history on {}* --keep 2d",
        "history off {}*",
        "export {}* --at 1us",
    ],
)
def test_a_prefix_that_is_given_as_a_key_or_with_a_star_fails_and_the_printed_command_works(client, dkv, kept, typed):
    client.set(f"{kept}a", "1")
    words = typed.format(kept).split()
    error = dkv(*words, code=1).stderr
    corrected = shlex.split(error[error.index(": dkv ") + 6 :].partition(" [BAD_REQUEST")[0])
    assert {word.removesuffix("*") for word in words} <= set(corrected)
    result = commands.dkv(*corrected)
    assert kept in result.stdout
    assert "*" not in result.output


def test_keys_and_prefixes_may_really_end_in_a_separator_or_a_star(client, dkv, kept):
    client.batch([Set(kept + end, "1") for end in ("", "*", "a")])
    for key in (kept, f"{kept}*"):
        assert f"  {key}  (none)" in dkv("history", "show", key).stdout
    assert dkv("history", "show", f"{kept}empty/").stdout == "No change is recorded.\n"
    dkv("history", "on", "star*", "--keep", "1d", "--force")


def test_sets_of_the_same_value_neither_push_a_change_out_nor_block_its_undo(client, kept):
    keys = [f"{kept}{name}" for name in "abc"]
    for value in ("on", "off"):
        client.batch([Set(key, LONG + value) for key in keys])
    client.batch([Set(keys[0], f"{LONG}off")] * VERSIONS_MAX)
    client.txn().then(*(Set(key, f"{LONG}off") for key in keys)).commit()
    assert len(client.changes(kept, prefix=True)) == 6
    client.undo(kept, prefix=True)
    assert stored(client, kept) == dict.fromkeys("abc", f"{LONG}on")
