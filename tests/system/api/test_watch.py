"""Watches at real nodes: through a kill, a change of leader, a restart; and how the command ends."""

import asyncio
import json
import signal
import subprocess
import threading
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from dkv.client import AsyncClient, Client, WatchEvent
from dkv.errors import Compacted
from dkv.kv.history import SAVED_BYTES_MIN
from tests.system.processes import PATIENCE_S, Process, Start, cluster, leading
from tests.system.watching import command, gathering, rest
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def told(event: WatchEvent) -> tuple[str, str, str | bytes | None]:
    return event.kind, event.key, event.val


def test_a_watch_delivers_every_change_once_despite_node_failures(start: Start) -> None:
    nodes = cluster(start, 3)
    written: list[tuple[str, str, str | bytes | None]] = []
    with Client(rest(*nodes), timeout=30) as client, gathering(client, "k") as one, gathering(client, "k") as two:

        def write(count: int) -> None:
            for number in range(count):
                client.set("other", "x")
                client.set(f"k{number % 3}", str(len(written)))
                written.append(("set", f"k{number % 3}", str(len(written))))

        write(50)
        leader = leading(nodes)
        others = [node for node in nodes if node is not leader]
        leader.end(signal.SIGKILL)
        write(50)
        again = start(leader.name)
        assert others[0].end() == 0  # its watchers are sent away, and find another node
        write(50)
        again = [again, start(others[0].name), others[1]]
        client.delete("k0")
        written.append(("delete", "k0", None))
        for events in (one, two):
            eventually(lambda events=events: [told(event) for event in events], written)
        assert [event.token for event in one] == [event.token for event in two]
        halfway = one[70].token
        for node in again:  # any node goes on from any token
            with Client(rest(node), timeout=30) as alone, alone.watch("k", token=halfway) as events:
                assert [told(next(events)) for _ in range(80)] == written[71:151]


def test_a_watch_moves_to_another_node_if_its_node_lacks_the_requested_history(start: Start, tmp_path: Path) -> None:
    config = tmp_path / "dkv.toml"
    config.write_text("[raft_options]\ncheckpoint_entries = 20\nkeep_entries = 2\n")
    first = start("n1", "--config", str(config))
    with Client(rest(first), timeout=PATIENCE_S) as client, client.watch("k") as events:
        revisions = [client.set("k", "first")]
        token = next(events).token
        # These are more than a snapshot holds of the history, and less than a node keeps in memory.
        revisions += [client.set("k", "v" * (SAVED_BYTES_MIN // 10)) for _ in range(15)]
        eventually(lambda: client.set("other", "") and client.status()["checkpoint_index"] > revisions[-1], True)
    late = start("n2", "--join", first.ready["gossip"])
    eventually(lambda: late.ask("GET", "/status").json["history"]["oldest"] > revisions[0], True)

    path = f"/v1/watch?prefix=k&from={token}"
    eventually(lambda: late.ask("GET", path).headers["Location"], f"http://{first.ready['rest']}{path}")
    with Client(rest(late), timeout=PATIENCE_S) as client, client.watch("k", token=token) as events:
        assert [next(events).revision for _ in revisions[1:]] == revisions[1:]

    page = Request(f"http://{late.ready['rest']}{path}", headers={"Origin": "https://app.example"})
    with urlopen(page, timeout=PATIENCE_S) as stream:
        assert stream.url == page.full_url, "a page is not redirected"
        relayed = (json.loads(line[5:])["revision"] for line in stream if line.startswith(b"data:"))
        assert [next(relayed) for _ in revisions[1:]] == revisions[1:]
        assert first.put("k", "last").json["revision"] == next(relayed)

    first.end(signal.SIGKILL)
    with Client(rest(late), timeout=PATIENCE_S) as client, pytest.raises(Compacted):
        client.watch("k", token=token)


def test_an_async_watch_receives_the_writes_made_inside_its_with_block(start: Start) -> None:
    node = start("n1")

    async def use() -> list[tuple[str, str, str | bytes | None]]:
        async with AsyncClient(rest(node)) as client, client.watch("a") as events:
            await client.set("a", "1", ttl=0.2)
            await client.set("b", "1")
            await client.set("a2", "2")
            return [told(await anext(events)) for _ in range(3)]

    assert asyncio.run(use()) == [("set", "a", "1"), ("set", "a2", "2"), ("expire", "a", None)]


def test_dkv_watch_prints_one_line_per_event_and_exits_quietly(start: Start) -> None:
    node = start("n1")
    token = json.loads(first_line(node, command(node, "-o", "json"), signal.SIGINT, 130))["token"]
    assert first_line(node, command(node, "a"), signal.SIGINT, 130).startswith("set a ")
    assert first_line(node, command(node, "a", "--from", token), None, 5).startswith("set a ")


def first_line(node: Process, child: subprocess.Popen[str], end: int | None, code: int) -> str:
    """``end`` None: by closing the pipe."""
    assert child.stdout is not None
    assert child.stderr is not None
    lines: list[str] = []
    reading = threading.Thread(target=lambda: lines.append(child.stdout.readline()))
    reading.start()
    eventually(lambda: node.put("a", "1") and bool(lines), True)
    reading.join()
    if end is None:
        child.stdout.close()
    else:
        child.send_signal(end)
    assert child.wait(PATIENCE_S) == code
    assert child.stderr.read() == ""
    child.stderr.close()
    child.stdout.close()
    return lines[0]
