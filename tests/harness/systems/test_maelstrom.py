"""Programs that speak Maelstrom's protocol: a right one, a wrong one, and those that break the protocol."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.cluster.layout import ONE_GROUP
from dkv_harness.errors import NodeDied, UsageError
from dkv_harness.experiment.means import means_of
from dkv_harness.experiment.target import adapter_for, build
from dkv_harness.systems import Mismatch, NotApplied, Unknown, Unsupported
from dkv_harness.systems.maelstrom import Numbering, error_of
from dkv_harness.systems.maelstrom_node import ProtocolError, client_name, destination

from tests.harness.command import PORT_OFFSET, Harness

STORE = shlex.join([sys.executable, str(Path(__file__).with_name("maelstrom_store.py"))])


def test_texts_are_numbered_and_come_back() -> None:
    texts, values = ["v0", "v7", "v07", "v1000000000", "k7", "healed1", "", "v7\n"], Numbering("v")
    numbers = [values.number(text) for text in texts]
    assert numbers[:2] == [0, 7]
    assert len(set(numbers)) == len(texts)
    assert [values.text(number) for number in numbers] == texts
    assert [values.number(text) for text in texts] == numbers
    assert not {values.text(other) for other in ("7", "v7", 7.0, False, [7])} & set(texts)


@pytest.mark.parametrize(
    ("asked", "reply", "kind"),
    [
        ("write", {"type": "write_ok"}, type(None)),
        ("write", {"type": "read_ok"}, Unknown),
        ("write", {"type": "error", "code": [11]}, Unknown),
        *(("write", {"type": "error", "code": code}, NotApplied) for code in (1, 11, 12, 14, 20, 21, 22, 30)),
        ("write", {"type": "error", "code": 10}, Unsupported),
        *(("cas", {"type": "error", "code": code}, Unknown) for code in (0, 13, 15, 1000)),
        *(("cas", {"type": "error", "code": code}, Mismatch) for code in (20, 22)),
    ],
)
def test_what_a_reply_says_of_the_outcome(asked: str, reply: dict[str, Any], kind: type) -> None:
    assert type(error_of(reply, asked)) is kind


@pytest.mark.parametrize(
    ("code", "text", "told"),
    [
        (11, "no leader", "temporarily-unavailable: no leader"),
        (1000, "\ud800", "error 1000: \\ud800"),
        (0, "", "timeout"),
    ],
)
def test_an_error_keeps_its_text(code: int, text: str, told: str) -> None:
    assert error_of({"type": "error", "code": code, "text": text}, "write").code == told


def line(dest: object) -> bytes:
    return json.dumps({"src": "n1", "dest": dest, "body": {}}).encode()


def test_a_reply_goes_to_the_node_of_its_client() -> None:
    assert destination(line("n2"), ["n1", "n2"]) == ("n2", "n2")
    assert destination(line(client_name(7, 2)), ["n1", "n2"]) == ("c702", "n2")


@pytest.mark.parametrize(
    ("written", "told"),
    [
        (b"starting up\xff", "Logs belong on its standard error"),
        (b"[]", "no JSON message"),
        (line(None), "no JSON message"),
        (line("n9"), "neither a node nor a client"),
        (line("n0"), "--setting first_node=0"),
        (line("seq-kv"), "service seq-kv"),
    ],
)
def test_what_is_no_message(written: bytes, told: str) -> None:
    with pytest.raises(ProtocolError, match=told):
        destination(written, ["n1", "n2"])


@pytest.mark.parametrize(
    ("faults", "kept"),
    [("all", set()), ("partition", set()), ("all, kill", {"kill", "stop"}), ("stop", {"stop"})],
)
def test_no_process_is_ended_unless_that_is_asked_for(faults: str, kept: set[str]) -> None:
    left = set(means_of("maelstrom", None).kinds(f"{faults},pause,partition", 5, ONE_GROUP, seed=1))
    assert left & {"kill", "stop", "figure-eight", "pause", "isolate-leader"} == kept | {"pause", "isolate-leader"}
    assert "kill" in means_of("etcd", None).kinds("all", 5, ONE_GROUP, seed=1)


@pytest.mark.parametrize(
    ("workload", "command", "told"), [("register", None, "--node-command ./my-raft"), ("set", STORE, "creates keys")]
)
def test_what_cannot_be_run(workload: str, command: str | None, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        adapter_for("maelstrom", workload, command)


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "first", "code"), [("", 0, 0), ("stale", 1, 1)])
def test_a_right_program_passes_and_a_wrong_one_does_not(argument: str, first: int, code: int, tmp_path: Path) -> None:
    flags = f"--system maelstrom --nodes 3 --network hook --port-offset {PORT_OFFSET} --time 3 --rate 60 --seed 1"
    flags += f" --setting first_node={first}"
    command = ("--node-command", f"{STORE} {argument}", "--faults", "none", "--out", str(tmp_path / "run"))
    done = Harness(tmp_path).run("-o", "json", "chaos", *flags.split(), *command)
    assert done.code == code, done.out + done.err
    assert done.last["sentence"].startswith("linearizability: ") == bool(code)
    if not code:
        events = [json.loads(line) for line in (tmp_path / "run" / "history.jsonl").read_text().splitlines()[1:]]
        assert {event["f"] for event in events} == {"read", "write", "cas"}
        assert {event["node"] for event in events if event["type"] == "ok"} == {"n3"}, "the program's n0 replied"


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("script", "told"),
    [("echo hello; sleep 200", "wrote 'hello' to its standard output"), ("exit 7", "ended with exit code 7")],
)
async def test_a_program_that_fails_is_quoted(script: str, told: str, tmp_path: Path) -> None:
    command = shlex.join(["sh", "-c", script])
    target = build("maelstrom", tmp_path / "run", 1, kernel=None, port_offset=int(PORT_OFFSET), node_command=command)
    with pytest.raises(NodeDied, match=f"the program {told}"):
        await target.system.start()
