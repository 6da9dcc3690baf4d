"""The history of kept keys on real nodes: against a model, by every path, and through all that moves data."""

import asyncio
import http.client
import json
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import pytest

from dkv import __version__
from dkv.cli.listings import read_past
from dkv.client import (
    AsyncClient,
    BadRequest,
    Change,
    Client,
    Compacted,
    Delete,
    Forbidden,
    Get,
    Incr,
    NoSpace,
    Set,
    TooLarge,
    TxnFailed,
    Undo,
    UndoneChange,
)
from dkv.kv.features import KEPT_HISTORY, SPARSE_HISTORY, USUAL
from dkv.kv.versions.recording import DELETED_KEYS_MAX, VERSIONS_MAX
from tests.system.commands import answer, dkv
from tests.system.kept_data import settle
from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.system.releases import PREVIOUS, released
from tests.waiting import eventually

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
KEYS = [f"c/{number}" for number in range(5)]
BATCHES_PER_PHASE = 18


def state_at(client: Client, time, prefix: str = "c/") -> dict[str, object]:
    items = read_past(client, prefix, time, lambda each: client.scan(each, snapshot=True), keeps_unknown=False)
    return {item.key: item.value for item in items}


def story(client: Client, prefix: str = "c/") -> list[tuple[object, ...]]:
    """Each change's key, old value and new value, oldest first."""
    changes = sorted(client.changes(prefix, prefix=True), key=lambda each: (each.time, each.key, each.number))
    return [(each.key, each.old and each.old.value, each.new and each.new.value) for each in changes]


def client_of(*nodes: Process) -> Client:
    return Client([node.ready["rest"] for node in nodes], PATIENCE_S)


def level(node: Process) -> int:
    return node.ask("GET", "/status").json["feature_level"]


@pytest.mark.parametrize("groups", [1, 3])
def test_every_past_state_is_one_of_the_model_through_kills_moves_wrong_clocks_and_competing_batches(
    dkv_cluster, groups
):
    """Each batch takes a number from a counter, which gives the true order. Any two batches set a common key.

    A batch across groups reaches them at different moments. So one group may apply it after a later batch that shares
    no key there, and then both are undone. That gives an earlier state, but none from before the batches competed.
    """
    nodes = dkv_cluster(n=3, groups=groups, tls=True, tokens=True)
    batches: dict[int, tuple[str, dict[str, str | None]]] = {}

    def connect(token: str) -> Client:
        return Client(nodes.addresses, PATIENCE_S, token=token, ca=nodes.ca)

    def write(author: str, phase: int) -> None:
        rng = random.Random(f"{author} {phase}")
        with connect(tokens[author]) as client:
            for step in range(6):
                first, *others, deleted = rng.sample(KEYS, 4)
                filler = author if groups == 1 else f"{author}{phase}{step}"  # Only a recorded change orders groups.
                values = {first: f"{author} {phase} {step}"} | dict.fromkeys(others, filler)
                if rng.random() < 0.5:
                    values[deleted] = None
                commands = [Delete(key) if value is None else Set(key, value) for key, value in values.items()]
                batches[int(client.batch([Incr("order"), *commands])[0].val)] = (author, values)

    def compete(phase: int, disturb=lambda: None) -> None:
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(write, author, phase) for author in tokens]
            disturb()
            for writer in writers:
                writer.result()
        admin.batch([Get(key) for key in ["order", *KEYS]])  # A read waits until each group has applied the batches.

    def kill_leader() -> None:
        with nodes.kill("leader"):
            admin.get("order")

    def move_slots() -> None:
        for number, key in enumerate(KEYS if groups > 1 else ()):
            nodes.move(key, 1 + (nodes.group_of(key) + number) % groups)

    with connect(nodes.root_token) as admin:
        tokens = {name: admin.create_token(name, write=["c/", "order"]) for name in ("ann", "bob", "eve")}
        admin.batch([Set(key, "before the rule") for key in KEYS])
        admin.keep_history("c/", DAY)
        compete(0)
        compete(1, kill_leader)
        compete(2, move_slots)
        with nodes.wall_jump("leader", jump_s=2):
            compete(3)
        compete(4, kill_leader)
        with nodes.kill("all"):
            pass

        assert sorted(batches) == list(range(1, 91))
        states = [dict.fromkeys(KEYS, "before the rule")]
        expected = {key: [] for key in KEYS}
        for _, (author, values) in sorted(batches.items()):
            for key, value in values.items():
                if value != states[-1].get(key):
                    expected[key].insert(0, (author, states[-1].get(key), value))
            states.append({key: value for key, value in (states[-1] | values).items() if value is not None})
        changes = admin.changes("c/", prefix=True)
        for key in KEYS:
            of_key = [each for each in changes if each.key == key]
            assert [(each.author, each.old and each.old.value, each.new and each.new.value) for each in of_key] == (
                expected[key]
            )
        numbers = {next(iter(values.values())): number for number, (_, values) in batches.items()}
        times = {numbers[each.new.value]: each.time for each in changes if each.new and each.new.value in numbers}
        for time in times.values():
            first_undone = min(number for number, other in times.items() if other >= time)
            exact = first_undone - 1
            earliest = exact if groups == 1 else exact - exact % BATCHES_PER_PHASE
            assert state_at(admin, time) in states[earliest : exact + 1]
        for address in nodes.addresses:
            with Client(address, PATIENCE_S, token=tokens["ann"], ca=nodes.ca) as reader:
                assert reader.changes("c/", prefix=True) == changes

        def undo_newest(attempts: int) -> None:
            with connect(undoer) as client:
                for _ in range(attempts):
                    with suppress(TxnFailed):
                        undos.append(client.undo("c/", prefix=True))

        undos: list[Undo] = []
        undoer = admin.create_token("undoer", write="c/")
        compete(5, lambda: undo_newest(6))
        write("ann", 6)
        done = len(undos)
        undo_newest(2)
        assert len(undos) == done + 2
        assert_undone_exactly(admin, undos, [values for _, (_, values) in sorted(batches.items())])


def assert_undone_exactly(client: Client, undos: list[Undo], batches: list[dict[str, str | None]]) -> None:
    """Each undo has replaced only what its request left, by what that request found, and the batches are all there."""

    def values_of(change: Change | UndoneChange) -> tuple[object, object]:
        return change.old and change.old.value, change.new and change.new.value

    changes = sorted(client.changes("c/", prefix=True), key=lambda each: each.number)
    for key in KEYS:
        chain = [each for each in changes if each.key == key]
        assert all(values_of(one)[1] == values_of(following)[0] for one, following in pairwise(chain))
        assert client.get(key) == values_of(chain[-1])[1]
        requested = {each.time: values_of(each) for each in chain}
        taken_back = [requested[undo.time][::-1] for undo in undos if key in [each.key for each in undo.changes]]
        assert [values_of(each) for each in chain if each.author == "undoer"] == taken_back
        sets = [each.new.value for each in chain if each.author != "undoer" and each.new and " " in each.new.value]
        assert sets == [values[key] for values in batches if " " in (values.get(key) or "")]
    last = undos[-1]
    assert [each.key for each in last.changes] == sorted(each.key for each in changes if each.time == last.time)


def put_from(source: str, node: Process, target: str, value: str) -> int:
    """Send a plain request from another loopback address."""
    with closing(
        http.client.HTTPConnection(node.ready["rest"], timeout=PATIENCE_S, source_address=(source, 0))
    ) as link:
        link.request("PUT", target, json.dumps(value))
        return link.getresponse().status


@pytest.mark.parametrize("groups", ["1", "3"])
def test_each_path_records_a_change_once_with_the_address_of_its_client(start: Start, groups: str, tmp_path: Path):
    nodes = cluster(start, 3, "--groups", groups)
    at = ("-n", nodes[0].ready["rest"], "--timeout", PATIENCE_S)
    with client_of(*nodes) as client, client.watch("") as events:
        if groups != "1":
            settle(client)
        client.keep_history("c/", DAY)
        expected = []
        for node in nodes:
            for value in ("small", "large" * 20_000):  # Only small writes are forwarded in bundles.
                key = f"c/{node.name}/{len(value)}"
                eventually(lambda: put_from("127.0.0.77", node, f"/v1/kv/{key}?forward=1", value), 200)  # noqa: B023
                assert {each.author for each in client.changes(key)} == {"127.0.0.77"}
                assert client.purge_history(key)
                assert client.delete(key)
                assert client.purge_history(key) == 1

        client.set("c/a", b"\xff")
        client.incr("c/n", 2)
        client.renew("c/n", ttl=DAY)
        client.renew("c/n", ttl=DAY)
        client.set("c/n", "7", keep_ttl=True)
        expected += [("c/a", None, b"\xff"), ("c/n", None, "2"), ("c/n", "2", "2"), ("c/n", "2", "7")]
        for _ in range(2):
            assert nodes[1].settled("POST", "/?forward=1", {"cmd": "set", "key": "c/a", "val": "1", "id": "once"})
        assert nodes[2].settled("PUT", "/v1/kv/c/a?cas=0&forward=1", "no").status == 409
        client.txn().compare("c/a", value="no").then(Set("c/a", "no")).otherwise(
            Delete("c/a"), Set("c/b", "2")
        ).commit()
        client.batch([Set("c/c", "3"), Set("other", "3"), Set("c/d", "3")], atomic=False)
        dkv("import", *at, stdin=b'{"key": "c/e", "val": "4"}\n')
        expected += [("c/a", b"\xff", "1"), ("c/a", "1", None), ("c/b", None, "2")]
        expected += [("c/c", None, "3"), ("c/d", None, "3"), ("c/e", None, "4")]
        before = {item.key: item.value for item in client.scan("c/")}
        assert client.delete_prefix("c") == 5
        assert story(client) == expected + [(key, value, None) for key, value in before.items()]

        assert [item.key for item in client.scan()] == ["other"]
        assert (client.count(""), client.status()["keys"] <= 1) == (1, True)
        assert nodes[0].settled("GET", "/v1/kv?prefix=%00~").json["items"] == []
        deletion = dkv("history", "show", "c/", "--prefix", *at).stdout.splitlines()[0]
        assert deletion.endswith("deleted 5 keys")
        (tmp_path / "then").write_bytes(dkv("export", "c/", "--at", deletion.split()[0], *at).stdout_bytes)
        dkv("import", "--replace", "c/", tmp_path / "then", *at)
        assert {item.key: item.value for item in client.scan("c/")} == before
        client.set("end", "")
        for event in events:
            assert event.key.startswith(("c", "other", "end"))
            if event.key == "end":
                break


def test_the_history_survives_a_catch_up_sharding_a_restore_and_a_recovery(start: Start, tmp_path: Path):
    (tmp_path / "dkv.toml").write_text("[raft_options]\ncheckpoint_entries = 20\nkeep_entries = 2\n")
    flags = ("--config", str(tmp_path / "dkv.toml"))
    n1 = start("n1", *flags)
    with client_of(n1) as client:
        client.keep_history("c/", DAY)
        for step in range(60):
            client.set(KEYS[step % 5], str(step))
        eventually(lambda: client.status()["first_index"] > 20, True)
        n2 = start("n2", "--join", n1.ready["gossip"], *flags)
        eventually(n2.voters, ["n1", "n2"])
        dkv("backup", tmp_path / "one.dkv", "-n", n2.ready["rest"])
        unsharded = client.changes("c/", prefix=True)
        client.set_shards(groups=3)
        settle(client)
        client.batch([Delete(key) for key in KEYS[1:]])
        changes = client.changes("c/", prefix=True)
        assert (len(changes), changes[4:]) == (64, unsharded)
        dkv("backup", tmp_path / "three.dkv", "-n", n2.ready["rest"])
    for node in (n1, n2):
        node.end(signal.SIGKILL)
    for name, count in (("one", 5), ("three", 1)):
        assert answer("restore", tmp_path / f"{name}.dkv", "--data-dir", tmp_path / name, "--id", name)["keys"] == count
    assert answer("recover", "--data-dir", tmp_path / "n1", "--yes")["keys"] == 1
    for name, wanted in (("one", unsharded), ("three", changes), ("n1", changes)):
        with client_of(start(name)) as client:
            assert client.changes("c/", prefix=True) == wanted
            client.set(KEYS[0], "afterwards")
            assert client.changes(KEYS[0])[0].old.value == "55"
            assert state_at(client, unsharded[4].time) == {key: str(50 + n) for n, key in enumerate(KEYS)}


@pytest.mark.parametrize("groups", ["1", "2"])
def test_the_first_rule_raises_the_feature_level_and_the_previous_release_follows(
    start: Start, tmp_path: Path, groups: str
):
    n1, n2 = cluster(start, 2, "--groups", groups)
    eventually(lambda: [level(n1), level(n2)], [USUAL] * 2)
    dkv("backup", tmp_path / "backup", "-n", n1.ready["rest"])
    assert answer("backup", "--check", tmp_path / "backup")["feature_level"] == USUAL
    n2.end()
    start_previous = released(PREVIOUS, start, tmp_path)
    n2 = start_previous("n2", "--groups", groups)
    for node in (n1, n2):
        eventually(lambda node=node: node.ask("GET", "/status").json["versions"], {"n1": __version__, "n2": PREVIOUS})
        eventually(lambda node=node: set(node.gossip().values()), {"alive"})
    at = ("-n", n1.ready["rest"], "--timeout", PATIENCE_S)
    assert "cannot be rolled back to dkv 0.18" in dkv("history", "on", "c/", "--keep", "1d", *at).stdout
    assert "rolled back" not in dkv("history", "on", "d/", "--keep", "1d", *at).stdout
    eventually(lambda: [level(n1), level(n2)], [KEPT_HISTORY] * 2)
    n2.put("c/a", "kept")
    assert "kept" in dkv("history", "show", "c/a", "-n", n2.ready["rest"]).stdout

    def versions_after_an_equal_set() -> int:
        client.batch([Set(key, "kept") for key in ("c/a", *KEYS)])
        return len(client.changes("c/a"))

    with client_of(n1, n2) as client:
        assert versions_after_an_equal_set() == 2
        n1.put("c/a", "mistake")
        assert "until you repeat this" in dkv("history", "on", "c/", "--keep", "2d", *at).stdout
        dkv("history", "undo", "c/a", "-n", n2.ready["rest"])
        assert n2.get("c/a") == "kept"
    n2.end()
    n2 = start("n2", "--groups", groups)
    for node in (n1, n2):
        eventually(lambda node=node: set(node.ask("GET", "/status").json["versions"].values()), {__version__})
        eventually(lambda node=node: set(node.gossip().values()), {"alive"})
    with client_of(n1, n2) as client:
        assert (versions_after_an_equal_set(), level(n1)) == (5, KEPT_HISTORY)
        assert (
            "level 9, and cannot be rolled back to dkv 0.19" in dkv("history", "on", "c/", "--keep", "2d", *at).stdout
        )
        eventually(lambda: [level(n1), level(n2)], [SPARSE_HISTORY] * 2)
        assert versions_after_an_equal_set() == 5
    n2.end()
    old = start_previous("n2", "--groups", groups, wait=False)
    assert old.wait() != 0
    assert "written by a newer dkv" in old.output()


@pytest.mark.parametrize("groups", ["1", "2"])
def test_neither_a_backup_after_a_purge_nor_its_restored_cluster_holds_the_value(start: Start, groups, tmp_path: Path):
    secret = "a password"
    node = start("n1", "--groups", groups)
    with client_of(node) as client:
        if groups != "1":
            settle(client)
        client.keep_history("c/", DAY)
        for value in (secret, "other"):
            client.batch([Set(key, value) for key in KEYS])
        dkv("backup", tmp_path / "before", "-n", node.ready["rest"])
        client.purge_history("c/", prefix=True)
        dkv("backup", tmp_path / "after", "-n", node.ready["rest"])
    assert [secret.encode() in (tmp_path / name).read_bytes() for name in ("before", "after")] == [True, False]
    dkv("restore", tmp_path / "after", "--data-dir", tmp_path / "new", "--id", "new")
    restored = start("new")
    assert restored.get(KEYS[0]) == "other"
    restored.end()
    assert not [path for path in (tmp_path / "new").iterdir() if secret.encode() in path.read_bytes()]


def test_a_sharded_cluster_accepts_no_rule_while_a_member_is_silent(start: Start):
    nodes = cluster(start, 3, "--groups", "2")
    with client_of(*nodes) as client:
        settle(client)
        client.keep_history("c/", DAY)
        silent = next(node for node in nodes if node is not leading(nodes))
    silent.end(signal.SIGKILL)
    at = ("-n", ",".join(node.ready["rest"] for node in nodes if node is not silent), "--timeout", PATIENCE_S)
    assert f"{silent.name} did not answer" in dkv("history", "on", "d/", "--keep", "1d", *at, code=1).stderr
    assert "stay for their old retention" in dkv("history", "on", "c/", "--keep", "1h", *at).stdout
    assert [(each["prefix"], each["keep"]) for each in answer("history", "rules", *at)] == [("c/", 3600)]
    assert "dkv history purge c/ --prefix" in dkv("history", "off", "c/", *at).stdout


def test_an_export_refuses_a_past_that_is_unknown_and_says_why(start: Start):
    node = start("n1")
    at = ("-n", node.ready["rest"], "--timeout", PATIENCE_S)

    def refusal(prefix: str, time: str) -> str:
        result = dkv("export", prefix, "--at", time, *at, code=1)
        assert result.stdout == ""
        return result.stderr

    assert "dkv history on c/ --keep 30d" in dkv("history", "show", "c/a", *at, code=1).stderr
    assert "dkv history on c/ --keep 30d" in refusal("c/", "1s")
    with client_of(node) as client:
        client.batch([Set(key, "0") for key in ("c/busy", "c/purged", "c/quiet")])
        time = client.keep_history("c/", DAY).complete_from.isoformat()
        assert dkv("history", "show", "c/a", *at).stdout == "No change is recorded.\n"
        client.batch([Set("c/purged", "1"), Set("c/quiet", "1"), *[Incr("c/busy")] * (VERSIONS_MAX + 1)])
        assert (client.purge_history("c/purged"), client.purge_history("c/mistyped")) == (1, 0)
    assert "reaches back only to" in refusal("c/", "1h")
    assert "only for a part of 'c'" in refusal("c", time)
    assert "The past of 'c/busy', 'c/purged' is unknown" in refusal("c/", time)
    result = dkv("export", "c/", "--at", time, "--keep-unknown", *at)
    assert [json.loads(line)["val"] for line in result.stdout.splitlines()] == ["101", "1", "0"]
    assert [line.split()[-1] for line in result.stderr.splitlines()[:2]] == ["c/busy", "c/purged"]
    assert [each["new"]["val"] for each in answer("history", "show", "c/busy", "--limit", 2, *at)] == ["101", "100"]
    assert answer("history", "show", "c/", "--prefix", "--since", "2999-01-01", *at) == []


@pytest.mark.parametrize("groups", [1, 3])
def test_an_export_refuses_a_half_purged_batch_although_the_clock_has_stepped_back(dkv_cluster, groups):
    nodes = dkv_cluster(n=1, groups=groups)
    with Client(nodes.addresses, PATIENCE_S) as client:
        client.keep_history("c/", DAY)
        client.batch([Set("c/a", "old"), Set("c/b", "old")])
        with nodes.wall_jump("all", jump_s=600):
            client.batch([Set("c/a", "new"), Set("c/b", "new")])
        client.purge_history("c/a")
        with pytest.raises(Compacted, match="'c/a' is unknown"):
            state_at(client, client.changes("c/b")[0].time)


def test_the_history_of_the_longest_key_can_have_several_pages(start: Start):
    key = "c/" + "é" * 2047
    with client_of(start("n1")) as client:
        client.keep_history("c/", DAY)
        for letter in "abcd":
            client.set(key, letter * 1_000_000)
        assert [each.number for each in client.changes(key)] == [3, 2, 1, 0]


def test_the_first_rule_is_refused_right_after_a_member_has_died(start: Start):
    nodes = cluster(start, 3)
    eventually(lambda: [*map(level, nodes)], [USUAL] * 3)
    leader = leading(nodes)
    next(node for node in nodes if node is not leader).end(signal.SIGKILL)
    dkv("history", "on", "c/", "--keep", "1d", "-n", leader.ready["rest"], "--timeout", PATIENCE_S, code=1)
    assert level(leader) == USUAL


def test_pages_list_each_change_once_while_their_keys_are_written(start: Start):
    node = start("n1", "--groups", "2")
    with client_of(node) as client:
        settle(client)
        client.keep_history("c/", DAY)
        for _ in range(3):
            client.batch([Incr(key) for key in KEYS])
        listed, token = [], ""
        for _ in range(100):
            page = node.settled("GET", f"/v1/history?prefix=c/&limit=1&keys{token}").json
            listed += [(each["key"], each["number"]) for each in page["changes"] if each["new"] is None]
            if page["next"] is None:
                break
            token = f"&token={page['next']}"
            client.incr(listed[-1][0])
    assert listed == [(key, number) for key in KEYS for number in (2, 1, 0)]


def test_reading_needs_the_right_to_read_the_key_and_managing_needs_an_admin(start: Start, tmp_path: Path):
    root = "a-root-token-of-sufficient-length"
    (tmp_path / "root.token").write_text(root)
    rest = start("n1", "--token-file", str(tmp_path / "root.token")).ready["rest"]

    async def run() -> None:
        async with AsyncClient(rest, PATIENCE_S, token=root) as admin:
            rule = await admin.keep_history("c/", DAY)
            await admin.batch([Set("c/open/a", "1"), Set("c/secret", "1")])
            async with AsyncClient(rest, PATIENCE_S, token=await admin.create_token("ann", write="c/open/")) as ann:
                await ann.set("c/open/a", "2")
                assert [each.author for each in await ann.changes("c/open/", prefix=True, since=DAY)] == ["ann", "root"]
                for forbidden in (
                    ann.changes("c/secret"),
                    ann.changes("c/", prefix=True),
                    ann.keep_history("d/", DAY),
                    ann.stop_history("c/"),
                    ann.purge_history("c/open/a"),
                    ann.history_rules(),
                ):
                    with pytest.raises(Forbidden):
                        await forbidden
            for invalid in (admin.keep_history("", DAY), admin.keep_history("d/", 0.5), admin.changes("\0~")):
                with pytest.raises(BadRequest):
                    await invalid
            assert await admin.history_rules() == [rule]
            assert [await admin.stop_history("c/") for _ in range(2)] == [True, False]
            await admin.set("c/secret", "not recorded")
            assert await admin.purge_history("c/", prefix=True) == 3

    asyncio.run(run())


@pytest.mark.parametrize("groups", ["1", "3"])
def test_a_prefix_deletion_that_is_too_large_to_record_is_refused_as_a_whole(start: Start, groups: str):
    with client_of(start("n1", "--groups", groups)) as client:
        if groups != "1":
            settle(client)
        keys = [f"c/{{one group}}{number}" for number in range(DELETED_KEYS_MAX + 1)] + KEYS
        for first in range(0, len(keys), 1000):
            client.batch([Set(key, "v") for key in keys[first : first + 1000]])
        client.keep_history("c/", DAY)
        with pytest.raises(TooLarge, match="Nothing was deleted"):
            client.delete_prefix("c/")
        assert (client.count("c/"), story(client)) == (len(keys), [])
        assert client.delete_prefix("c/{one group}1") == len(story(client)) == 1111
        assert client.purge_history("c/", prefix=True) == 1111
        eventually(lambda: client.status()["kept_history"]["used_bytes"], 0)


@pytest.mark.parametrize("groups", ["1", "2"])
def test_a_full_history_is_reported_early_and_leaves_room_for_other_keys(start: Start, groups: str):
    node = start("n1", "--state-bytes-max", "3MiB", "--groups", groups)

    def codes() -> list[str]:
        return [each["code"] for each in node.ask("GET", "/status").json["troubles"] if "history" in each["code"]]

    with client_of(node) as client:
        if groups != "1":
            settle(client)
        for prefix in ("a/", "c/"):
            client.keep_history(prefix, DAY)
        client.set("a/x", "1")
        seen = []
        with pytest.raises(NoSpace, match=r"'c/' has the most versions.*history purge c/ --prefix$"):  # noqa: PT012
            for number in range(VERSIONS_MAX):
                client.set("c/big", str(number).ljust(50_000))
                seen += codes()
        assert seen[:3] == ["history_nearly_full"] * 3
        assert 'dkv_server_trouble{code="history_full"} 1' in dkv_metrics(node)
        assert node.ask("POST", "/", [{"cmd": "set", "key": key, "val": ""} for key in KEYS]).status == 507
        client.set("other", "v" * 500_000)
        client.renew("a/x", ttl=DAY)
        assert client.delete("c/big")
        assert client.purge_history("c/big")
        eventually(codes, [])
        client.set("c/big", "again")


def test_deleting_kept_keys_does_not_fill_the_store_for_other_keys(start: Start):
    with client_of(start("n1", "--state-bytes-max", "2MiB")) as client:
        for group in range(5):
            client.batch([Set(f"c/{group}/{number}", "on") for number in range(1000)])
        client.keep_history("c/", DAY)
        assert [client.delete_prefix(f"c/{group}/") for group in range(5)] == [1000] * 5
        assert client.status()["kept_history"]["used_bytes"] > 2 * 2**20
        for key in ("other", "another"):
            client.set(key, "v" * 500_000)
        with pytest.raises(NoSpace, match="history purge"):
            client.set("c/0/0", "again")
        assert client.purge_history("c/", prefix=True) == 5000
        client.set("c/0/0", "again")


def dkv_metrics(node: Process) -> str:
    connection, _ = node.connect()
    with closing(connection):
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()
