"""Programs that speak Maelstrom's protocol: a right one, a wrong one, and those that break the protocol."""

import json
import shlex
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import NodeDied, UsageError
from dkv_harness.experiment.means import means_of
from dkv_harness.experiment.target import adapter_for, build
from dkv_harness.systems import Mismatch, NotApplied, Unknown, Unsupported, maelstrom_node
from dkv_harness.systems.maelstrom import Numbering, error_of
from dkv_harness.systems.maelstrom_node import MessageLog, ProtocolError, destination, message_id, parsed

from tests.harness.command import PORT_OFFSET, Harness
from tests.harness.report import unpacking
from tests.harness.systems.real_nodes import STORE


def test_strings_are_mapped_to_unique_numbers_and_back() -> None:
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
def test_each_maelstrom_error_reply_is_mapped_to_its_outcome(asked: str, reply: dict[str, Any], kind: type) -> None:
    assert type(error_of(reply, asked)) is kind


@pytest.mark.parametrize(
    ("code", "text", "told"),
    [
        (11, "no leader", "temporarily-unavailable: no leader"),
        (1000, "\ud800", "error 1000: \\ud800"),
        (0, "", "timeout"),
    ],
)
def test_the_text_of_a_maelstrom_error_is_kept_in_its_error_code(code: int, text: str, told: str) -> None:
    assert error_of({"type": "error", "code": code, "text": text}, "write").code == told


def line(dest: object, **body: object) -> bytes:
    return json.dumps({"src": "n1", "dest": dest, "body": body}).encode()


@pytest.mark.parametrize(
    ("written", "node"),
    [
        (line("n2", in_reply_to=101), "n2"),
        (line("c7", in_reply_to=message_id(31, 2)), "n2"),
        (line("c0", in_reply_to=float(message_id(32, 1))), "n1"),
        (line("c7", in_reply_to=message_id(31, 9)), None),
        (line("c7", in_reply_to="102"), None),
        (line("c7"), None),
    ],
)
def test_a_reply_is_routed_by_its_message_id_to_the_node_that_is_waiting_for_it(
    written: bytes, node: str | None
) -> None:
    assert destination(parsed(written), ["n1", "n2"]) == node


def test_messages_are_logged_one_per_line_up_to_a_size_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maelstrom_node, "NOTED_BYTES_MAX", 500)
    with closing(MessageLog(tmp_path / "log", "n1")) as log:
        log.got({"src": "c7\n\ud800", "dest": "n1", "body": {"type": "read"}})
        log.sent({"src": "c7", "dest": "n2", "body": {}}, "lost")
        for _ in range(3):
            log.sent(parsed(line("n2", entries=[0] * 5000, last=1)))
    got, passed_on, long, end = (row.partition(" ")[2] for row in (tmp_path / "log").read_text("utf-8").splitlines())
    assert (got, passed_on) == ('← c7\\n\\ud800 {"type":"read"}', "→ n2 as c7 (lost) {}")
    assert (len(long), long[:17], long[-10:]) == (maelstrom_node.NOTED_CHARS_MAX, '→ n2 {"entries":[', ',"last":1}')
    assert end.startswith("this file is full")


@pytest.mark.parametrize(
    ("written", "told"),
    [
        (b"starting up\xff", "Logs belong on its standard error"),
        (b"[]", "not a JSON message"),
        (line(None), "not a JSON message"),
        (line("n9"), "neither a node nor a client"),
        (line("n0"), "--setting first_node=0"),
        (line("seq-kv"), "service seq-kv"),
    ],
)
def test_a_line_that_is_not_a_valid_message_raises_a_protocol_error(written: bytes, told: str) -> None:
    with pytest.raises(ProtocolError, match=told):
        destination(parsed(written), ["n1", "n2"])


@pytest.mark.parametrize(
    ("faults", "kept"),
    [("all", set()), ("partition", set()), ("all, kill", {"kill", "stop"}), ("stop", {"stop"})],
)
def test_kill_and_stop_faults_are_used_on_maelstrom_programs_only_if_named_explicitly(
    faults: str, kept: set[str]
) -> None:
    left = set(means_of("maelstrom", None).kinds(f"{faults},pause,partition", 5, ONE_GROUP, seed=1))
    assert left & {"kill", "stop", "figure-eight", "pause", "isolate-leader"} == kept | {"pause", "isolate-leader"}
    assert "kill" in means_of("etcd", None).kinds("all", 5, ONE_GROUP, seed=1)


@pytest.mark.parametrize(
    ("workload", "command", "told"), [("register", None, "--node-command ./my-raft"), ("set", STORE, "creates keys")]
)
def test_maelstrom_refuses_an_unsupported_workload_or_unusable_command(
    workload: str, command: str | None, told: str
) -> None:
    with pytest.raises(UsageError, match=told):
        adapter_for("maelstrom", workload, command)


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "first", "code"), [("", 0, 0), ("stale", 1, 1)])
def test_a_correct_maelstrom_program_passes_and_a_buggy_one_does_not(
    argument: str, first: int, code: int, tmp_path: Path
) -> None:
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
def test_a_failing_run_can_be_minimised_from_another_working_directory(tmp_path: Path) -> None:
    project, elsewhere = tmp_path / "project", tmp_path / "elsewhere"
    project.mkdir()
    elsewhere.mkdir()
    shutil.copy(Path(__file__).with_name("maelstrom_store.py"), project / "store.py")

    def chaos(folder: Path, *words: str) -> Any:
        command = [sys.executable, "-m", "dkv_harness", "chaos", "-o", "json", "--port-offset", PORT_OFFSET, *words]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 1, done.stdout + done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    flags = "--system maelstrom --nodes 3 --network hook --time 5 --rate 60 --seed 1 --faults none --out ../run"
    verdict = chaos(project, *flags.split(), "--node-command", shlex.join([sys.executable, "store.py", "stale"]))
    told = unpacking.data((tmp_path / "run" / "report.html").read_text("utf-8"))["logs"]
    for operation in verdict["checks"][0]["operations"]:
        during = [
            text
            for at_us, text in zip(told["time"], told["text"], strict=True)
            if operation["invoke_s"] - 0.1 <= at_us / 1e6 <= operation["return_s"] + 0.1
        ]
        assert any(text.startswith(f'← c{operation["process"]} {{"type":"{operation["f"]}"') for text in during)

    shrunk = chaos(elsewhere, "--shrink", "../run", "--reruns", "1", "--shrink-time", "30", "--out", "small")
    assert shrunk["run"] == str(elsewhere / "small" / "smallest")
    assert [path.name for path in (elsewhere / "small").iterdir()] == ["smallest"]
    plain = (elsewhere / "small" / "smallest" / "report.txt").read_text("utf-8")
    assert f"--replay {shrunk['run']} --reruns 10\n" in plain
    assert "LAST MESSAGES BEFORE THE VIOLATION" in plain


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("script", "told"),
    [("echo hello; sleep 200", "wrote 'hello' to its standard output"), ("exit 7", "ended with exit code 7")],
)
async def test_the_start_error_says_how_the_maelstrom_program_failed(script: str, told: str, tmp_path: Path) -> None:
    command = shlex.join(["sh", "-c", script])
    target = build(
        ClusterSpec(system="maelstrom", nodes=1, port_offset=int(PORT_OFFSET), node_command=command), tmp_path / "run"
    )
    with pytest.raises(NodeDied, match=f"the program {told}"):
        await target.system.start()
