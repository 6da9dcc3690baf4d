"""The command line, from arguments to exit code."""

import json
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result
from rich.cells import cell_len

from dkv.cli.cluster import cluster_commands
from dkv.cli.commands import fit, visible
from dkv.cli.keys import key_commands


def run(*args: str, input: str | bytes | None = None, env: dict[str, str] | None = None) -> Result:
    group = click.Group("dkv", commands=[*key_commands(), *cluster_commands()])
    return CliRunner().invoke(group, list(args), input=input, env=env, prog_name="dkv")


def script(node: Any, status: int = 200, **body: Any) -> None:
    node.script = [type(node.script[0])(status, body or {"val": "v", "revision": 7, "found": True})]


def refuse(node: Any, status: int, code: str, outcome: str = "not_applied", **more: Any) -> None:
    script(node, status, error=f"It says {code}.", code=code, outcome=outcome, **more)


@pytest.mark.parametrize(
    ("args", "text", "document"),
    [
        (["get", "k"], "v", {"key": "k", "val": "v", "revision": 7}),
        (["set", "k", "v", "--cas", "0", "--ttl", "5"], "ok, revision 7\n", {"key": "k", "revision": 7}),
        (["delete", "k"], "ok, deleted\n", {"key": "k", "found": True}),
        (["remove", "n4"], "ok, n4 is removed\n", {"val": "v", "revision": 7, "found": True}),
        (["transfer", "n4"], "ok, leadership was transferred\n", {"val": "v", "revision": 7, "found": True}),
    ],
)
def test_commands_print_text_by_default_and_json_with_the_output_option(
    node: Any, args: list[str], text: str, document: Any
) -> None:
    plain = run(*args, "-n", node.address)
    assert (plain.exit_code, plain.stdout, plain.stderr) == (0, text, "")
    as_json = run(*args, "-o", "json", env={"DKV_NODES": f"{node.address},{node.address}"})
    assert (as_json.exit_code, json.loads(as_json.stdout)) == (0, document)


@pytest.mark.parametrize("number", ["-5", "-0.25", "-1e3"])
def test_set_stores_a_negative_number(node: Any, number: str) -> None:
    assert run("set", "offset", number, "--ttl", "1m30s", "-n", node.address).exit_code == 0
    assert number.encode() in node.seen[-1].body


@pytest.mark.parametrize("words", ["k -x", "k --tll", "k -5 --tll 3", "k -5x", "k v -5", "k v --ttl -5"])
def test_set_still_refuses_a_mistyped_flag(node: Any, words: str) -> None:
    assert (run("set", *words.split(), "-n", node.address).exit_code, node.seen) == (2, [])


@pytest.mark.parametrize("may_read", [True, False])
def test_incr_on_a_non_integer_shows_the_value_if_the_caller_may_read_it(node: Any, may_read: bool) -> None:
    refuse(node, 409, "NOT_AN_INTEGER")
    refusal = node.script[0]
    if may_read:
        script(node, val="41\n", revision=7, found=True)
    else:
        refuse(node, 403, "FORBIDDEN")
    node.script.insert(0, refusal)
    result = run("incr", "lines", "-n", node.address)
    assert result.exit_code == 1
    assert "[NOT_AN_INTEGER, not_applied]" in result.stderr
    assert (r"'41\n'" in result.stderr) == may_read


def test_leave_sends_the_request_to_the_named_node_and_fails_for_an_unknown_name(node: Any) -> None:
    script(node, nodes=[{"name": "n4", "rest": node.address}])
    left = run("leave", "n4", "-n", node.address)
    assert (left.exit_code, left.stdout) == (0, "ok, n4 leaves\n")
    paths = [seen.path for seen in node.seen]
    assert paths[0] == "/nodes"
    assert [path for path in paths if path not in ("/nodes", "/status")] == ["/leave"], "only a slow call adds reads"
    stranger = run("leave", "n9", "-n", node.address)
    assert (stranger.exit_code, stranger.stdout) == (1, "")
    assert "No node is called 'n9'; nothing was changed" in stranger.stderr


def test_set_reads_the_value_from_stdin_and_refuses_an_oversized_one(node: Any) -> None:
    assert run("set", "k", "-", "-n", node.address, input="two\nlines\n").exit_code == 0
    assert node.seen[0].command["val"] == "two\nlines\n"
    script(node, value_bytes_max=1500000)
    huge = run("set", "k", "-", "-n", node.address, input=b"x" * (4 * 1024 * 1024 + 1))
    assert huge.exit_code == 2
    assert "the limit is 1500000 bytes" in huge.stderr
    assert [seen.path for seen in node.seen[1:]] == ["/status"]


def test_get_of_a_missing_key_exits_with_1_and_delete_exits_with_0(node: Any) -> None:
    refuse(node, 404, "KEY_NOT_FOUND")
    got = run("get", "k", "-n", node.address)
    assert (got.exit_code, got.stdout) == (1, "")
    assert got.stderr == "dkv: key 'k' has no value [KEY_NOT_FOUND]\n"
    deleted = run("delete", "k", "-n", node.address)
    assert (deleted.exit_code, deleted.stdout) == (0, "ok, there was no such key\n")


@pytest.mark.parametrize(
    ("status", "code", "outcome", "exit_code"),
    [
        (409, "CAS_MISMATCH", "not_applied", 1),
        (413, "TOO_LARGE", "not_applied", 1),
        (500, "INTERNAL", "unknown", 3),
        (503, "LEADERSHIP_LOST", "unknown", 3),
        (503, "NO_LEADER", "not_applied", 4),
        (507, "NO_SPACE", "not_applied", 1),
    ],
)
def test_a_server_error_gives_its_exit_code_and_a_one_line_message(
    node: Any, status: int, code: str, outcome: str, exit_code: int
) -> None:
    refuse(node, status, code, outcome)
    result = run("set", "k", "v", "-n", node.address, "--timeout", "2")
    assert (result.exit_code, result.stdout) == (exit_code, "")
    assert f"It says {code}." in result.stderr
    assert node.address in result.stderr
    assert result.stderr.count("\n") == 1


def test_an_unreachable_node_gives_exit_code_4(dead_address: str) -> None:
    result = run("get", "k", "-n", dead_address, "--timeout", "0.2")
    assert (result.exit_code, result.stdout) == (4, "")
    assert f"{dead_address} cannot be reached" in result.stderr


@pytest.mark.parametrize(
    "args",
    [
        ["get"],
        ["get", "k", "--level", "sometimes"],
        ["get", "k", "-n", "here"],
        ["get", "k", "-n", ","],
        ["set", "k", "v", "--cas", "-1"],
        ["set", "k", "v", "--cas", str(10**30)],
    ],
)
def test_a_usage_error_gives_exit_code_2(args: list[str]) -> None:
    result = run(*args)
    assert result.exit_code == 2
    assert "Error: " in result.stderr


@pytest.mark.parametrize("number", ["0", "-1", "nan", "inf", "-inf", "1e400", "1e12", "soon", ""])
@pytest.mark.parametrize("option", ["--timeout", "--ttl"])
def test_time_options_refuse_non_finite_and_out_of_range_values(option: str, number: str) -> None:
    result = run("set", "k", "v", option, number)
    assert result.exit_code == 2
    assert f"Invalid value for '{option}': '{number}' is not a number of seconds above 0, at most " in result.stderr


@pytest.mark.parametrize(
    "written",
    ["{}", "{},", " {} , {}\r\n", "\ufeff{}", "http://{}/", '"{}"', "'{}', '{}'", "{} {}", "{};{}", "{}\r\n{}\r\n"],
)
def test_dkv_nodes_accepts_common_ways_of_writing_an_address_list(node: Any, written: str) -> None:
    result = run("get", "k", env={"DKV_NODES": written.replace("{}", node.address)})
    assert (result.exit_code, result.stdout, result.stderr) == (0, "v", "")


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        (",", "names no node"),
        ("n1", "it has no port"),
        ("::1:30001", "needs brackets"),
        ("n1/dkv", "no port"),
        ("n1:30001\x1b[2J", r"\x1b[2J"),
    ],
)
def test_an_invalid_address_in_dkv_nodes_gives_an_error_that_names_the_variable(written: str, cause: str) -> None:
    result = run("get", "k", env={"DKV_NODES": written})
    assert result.exit_code == 2
    assert "the environment variable DKV_NODES" in result.stderr
    assert cause in result.stderr
    assert "write it as 127.0.0.1:30001" in result.stderr
    assert "DKV_NODES" not in run("get", "k", "-n", written, env={"DKV_NODES": "n1:1"}).stderr


def test_status_queries_each_node_and_reports_unreachable_ones(node: Any, dead_address: str) -> None:
    script(node, id="n1", role="leader", term=3, peers=[{"id": "n2"}], applied_index=12)
    result = run("status", "-n", f"{node.address},{dead_address}")
    assert result.exit_code == 0
    head, _, first, second = result.stdout.splitlines()
    assert head.split() == ["node", "id", "role", "term", "applied_index", "error"]
    assert first.split() == [node.address, "n1", "leader", "3", "12", "-"]
    assert second.split()[:5] == [dead_address, "-", "-", "-", "-"]
    assert "cannot be reached" in second
    assert run("status", "-n", dead_address).exit_code == 4
    document = json.loads(run("status", "-n", node.address, "-o", "json").stdout)
    assert document[0]["peers"] == [{"id": "n2"}]


def test_table_columns_are_aligned(node: Any) -> None:
    first = {"name": "n1", "rest": "127.0.0.1:1", "voter": True}
    second = {"name": "longer", "rest": "[::1]:22222", "voter": False}
    script(node, cluster="c", nodes=[first, second])
    result = run("nodes", "-n", node.address, "--no-color")
    lines = result.stdout.splitlines()
    assert [line.split() for line in (lines[0], *lines[2:])] == [
        ["name", "rest", "voter"],
        ["n1", "127.0.0.1:1", "yes"],
        ["longer", "[::1]:22222", "no"],
    ]
    assert lines[0].index("rest") == lines[2].index("127.0.0.1:1") == lines[3].index("[::1]")
    assert "\x1b" not in result.stdout


def test_the_nodes_command_shows_the_gossip_status_of_each_member(node: Any) -> None:
    seen = {"status": "alive", "since_s": 3.0, "address": "127.0.0.1:40001"}
    members = [{"id": "n1", "voter": True, "gossip": seen}, {"id": "n2", "voter": True, "gossip": None}]
    others = [{"name": "a1", "address": "127.0.0.1:7946", "status": "failed", "tags": {}}]
    script(node, members=members, others=others, autopilot=[{"member": "n2"}])
    lines = run("nodes", "-n", node.address, "--no-color").stdout.splitlines()
    assert [line.split() for line in (lines[0], *lines[2:])] == [
        ["id", "voter", "gossip"],
        ["n1", "yes", "alive"],
        ["n2", "yes", "-"],
        ["a1", "-", "failed"],
    ]
    document = json.loads(run("nodes", "-n", node.address, "-o", "json").stdout)
    assert document["members"][0]["gossip"] == seen


def test_the_status_command_shows_how_many_gossip_members_are_alive_or_failed(node: Any) -> None:
    script(node, id="n1", gossip={"members": {"alive": 4, "leaving": 0, "left": 0, "failed": 1}})
    lines = run("status", "-n", node.address, "--no-color").stdout.splitlines()
    assert lines[0].split() == ["node", "id", "gossip"]
    assert "4 alive, 1 failed" in lines[2]


def test_the_leader_command_prints_the_leaders_id_and_address(node: Any) -> None:
    script(node, id="n2", rest="127.0.0.1:30002")
    result = run("leader", "-n", node.address)
    assert result.exit_code == 0
    assert result.stdout.splitlines()[-1].split() == ["n2", "127.0.0.1:30002"]


@pytest.mark.parametrize("command", [*key_commands(), *cluster_commands()], ids=lambda command: str(command.name))
def test_the_help_of_every_command_includes_an_example_and_the_exit_codes(command: click.Command) -> None:
    result = run(str(command.name), "--help")
    assert result.exit_code == 0
    assert "Example" in result.stdout
    assert f"dkv {command.name}" in result.stdout
    assert "DKV_NODES" in result.stdout
    assert "Exit codes" in result.stdout


# What reaches a file, a pipe, or a person.

WILD = "\x1b[31mred\x1b[0m \x07\x9b\u202eturned \u200bé 日本 👨‍👩‍👧\r\ntwo\x00\x7f\n\n"


def dkv(node: Any, *args: str, **more: Any) -> subprocess.CompletedProcess[bytes]:
    """The program itself, as a shell starts it."""
    env = {**os.environ, "DKV_NODES": node.address, **more.pop("env", {})}
    more = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **more}
    return subprocess.run([sys.executable, "-m", "dkv", *args], env=env, timeout=120, check=False, **more)


@pytest.mark.slow
@pytest.mark.parametrize("value", [WILD, "", "\n", "no end", "\ufeffmarked\r\n"])
def test_a_value_round_trips_unchanged_through_redirected_stdout_and_stdin(
    node: Any, tmp_path: Path, value: str
) -> None:
    script(node, val=value, revision=7, found=True)
    path = tmp_path / "value"
    with path.open("wb") as file:
        assert dkv(node, "get", "k", stdout=file, env={"PYTHONIOENCODING": "ascii"}).returncode == 0
    assert path.read_bytes() == value.encode()
    with path.open("rb") as file:
        assert dkv(node, "set", "k", "-", stdin=file).returncode == 0
    assert node.seen[-1].command["val"] == value


@pytest.mark.slow
def test_arguments_and_text_output_have_the_encoding_of_the_locale(node: Any, latin_1: dict[str, str]) -> None:
    script(node)
    told = dkv(node, "set", os.fsdecode(b"k\xe4se"), "v", "-o", "json", env=latin_1).stdout
    assert node.seen[-1].command["key"] == json.loads(told.decode("latin-1"))["key"] == "käse"


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "ascii", "latin-1"])
def test_json_output_preserves_a_value_in_any_stdout_encoding(node: Any, encoding: str) -> None:
    script(node, val=WILD, revision=7, found=True)
    told = dkv(node, "get", "k", "-o", "json", env={"PYTHONIOENCODING": encoding}).stdout
    assert json.loads(told.decode(encoding))["val"] == WILD
    assert not set(told.decode(encoding)) & set("\x1b\x07\x9b\x00\x7f\u202e\u200b")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [["get", "k"], ["get", "k", "-o", "json"], ["set", "k", "v"], ["nodes"], ["status"]]
)
def test_a_failure_to_write_the_result_to_stdout_gives_exit_code_5(node: Any, command: list[str]) -> None:
    script(node, val="v" * 100, revision=7, found=True, members=[{"id": "n1"}])
    with Path("/dev/full").open("wb") as full:
        done = dkv(node, *command, stdout=full)
    assert done.returncode == 5
    assert done.stderr.decode() == (
        "dkv: done, but the answer could not be fully written to standard output: No space left on device\n"
    )


@pytest.mark.slow
def test_a_closed_output_pipe_gives_exit_code_5_without_a_message(node: Any) -> None:
    script(node, val="line\n" * 100_000, revision=7, found=True)
    reading, writing = os.pipe()
    os.close(reading)
    done = dkv(node, "get", "k", stdout=writing)
    os.close(writing)
    assert (done.returncode, done.stderr) == (5, b"")


@pytest.mark.slow
def test_a_closed_or_unreadable_standard_stream_gives_an_error_message_and_exit_code(node: Any) -> None:
    shell = 'exec "$0" -m dkv "$@"'
    for redirection, args, code, words in (
        (">&-", ("get", "k"), 5, "it is closed"),
        ("<&-", ("set", "k", "-"), 2, "standard input is closed; nothing was sent"),
        ("0>/dev/null", ("set", "k", "-"), 2, "standard input cannot be read: "),
    ):
        command = ["sh", "-c", f"{shell} {redirection}", sys.executable, *args, "-n", node.address]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (done.returncode, done.stdout) == (code, "")
        assert words in done.stderr
    assert [seen.command["cmd"] for seen in node.seen] == ["get"]


@pytest.mark.slow
@pytest.mark.real_starts
def test_ctrl_c_during_a_write_exits_with_3_and_warns_that_the_outcome_is_unknown(node: Any) -> None:
    node.script = [type(node.script[0])(silent=True)]
    command = [sys.executable, "-m", "dkv", "set", "k", "v", "--timeout", "60", "-n", node.address]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        node.wait_for_requests(1)
        process.send_signal(signal.SIGINT)
        _, told = process.communicate(timeout=60)
    assert process.returncode == 3
    assert told.startswith("dkv: Interrupted. The change may have taken effect")


@pytest.mark.real_starts
def test_ctrl_c_during_a_read_exits_with_130(node: Any) -> None:
    node.script = [type(node.script[0])(silent=True)]
    command = [sys.executable, "-m", "dkv", "get", "k", "--timeout", "60", "-n", node.address]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        node.wait_for_requests(1)
        process.send_signal(signal.SIGINT)
        _, told = process.communicate(timeout=60)
    assert (process.returncode, told) == (130, "dkv: interrupted\n")


@pytest.mark.parametrize("words", ["--help", "--version", "get --help", "serve --help"])
@pytest.mark.slow
def test_a_failure_to_write_help_to_stdout_is_reported_in_one_line(words: str) -> None:
    with Path("/dev/full").open("wb") as full:
        command = [sys.executable, "-m", "dkv", *words.split()]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60)
    assert done.returncode == 5
    assert done.stderr == "dkv: cannot write to standard output: No space left on device\n"


def on_screen(node: Any, *args: str) -> list[str]:
    """The lines that a person sees in a terminal of 80 columns, as every dumb one has."""
    person, program = pty.openpty()
    with os.fdopen(person, "rb", buffering=0) as screen:
        done = dkv(node, *args, stdin=program, stdout=program, stderr=program, env={"TERM": "dumb", "NO_COLOR": "1"})
        os.write(program, b"\0")
        os.close(program)
        told = b""
        while not told.endswith(b"\0"):
            told += screen.read(65536)
    assert done.returncode == 0, told
    return told[:-1].decode().replace("\r\n", "\n").splitlines()


@pytest.mark.slow
def test_control_characters_in_a_value_are_escaped_on_a_terminal(node: Any) -> None:
    script(node, val=WILD, revision=7, found=True)
    assert on_screen(node, "get", "k") == [
        r"\x1b[31mred\x1b[0m \x07\x9b\u202eturned \u200bé 日本 👨‍👩‍👧\r",
        r"two\x00\x7f",
        "",
    ]
    script(node, val="v", revision=7, found=True)
    assert on_screen(node, "get", "k") == ["v"]


@pytest.mark.slow
def test_a_table_on_a_narrow_screen_stays_aligned_and_does_not_truncate_addresses(node: Any) -> None:
    names = ("n1", "日本", "e\u0301te\u0301", "\x1b[2J")
    members = [
        {
            "id": name,
            "identity": f"n{place}.b4e5402d",
            "leader": place == 0,
            "rest": f"192.168.100.{place}:30001",
            "raft": f"192.168.100.{place}:50001",
            "voter": True,
            "reachable": True,
        }
        for place, name in enumerate(names)
    ]
    script(node, members=members)
    lines = on_screen(node, "nodes")
    assert lines[0].split() == ["id", "leader", "rest", "raft", "voter", "reachable"]
    assert lines[-1] == "No room for identity: see -o json, or widen the window."
    widths = [cell_len(line[: line.index("192.168.100.")]) for line in lines[2:6]]
    assert widths == [lines[0].index("rest")] * 4
    assert all(f"192.168.100.{place}:30001" in line for place, line in enumerate(lines[2:6]))
    assert lines[5].startswith(r"\x1b[2J")


@pytest.mark.parametrize(
    ("room", "shown", "gap"),
    [(60, "node id pid keys new", 3), (56, "node id pid keys new", 2), (49, "node id keys new", 3), (30, "node id", 3)],
)
def test_table_columns_and_spacing_are_chosen_to_fit_the_screen_width(room: int, shown: str, gap: int) -> None:
    widths = {"node": 20, "id": 2, "pid": 7, "keys": 4, "new": 14}
    assert fit(widths, room) == (shown.split(), gap)
    assert fit({"node": 100, "rest": 100}, room) == (["node", "rest"], 1), "whole, though it runs over"


def test_control_characters_in_a_nodes_error_message_are_escaped(node: Any) -> None:
    script(node, 400, error="No \x1b]0;title\x07\u202e.\nreally", code="BAD_REQUEST", outcome="not_applied")
    result = run("get", "k", "-n", node.address)
    assert result.stderr.startswith(r"dkv: No \x1b]0;title\x07\u202e.\nreally (node ")


def test_text_for_display_has_control_characters_escaped_and_printable_unicode_unchanged() -> None:
    assert visible("é 日本 👨‍👩‍👧 نمی‌خواهم\t\x7f\u2066\ufeff") == "é 日本 👨‍👩‍👧 نمی‌خواهم" + r"\t\x7f\u2066\ufeff"


def test_set_and_get_pass_binary_values_unchanged(node: Any) -> None:
    assert run("set", "k", "-", "-n", node.address, input=b"\xff\0\n").exit_code == 0
    assert (node.seen[0].command["val"], node.seen[0].command["encoding"]) == ("/wAK", "base64")
    told = {"val": "/wAK", "revision": 7, "encoding": "base64", "type": "bytes", "created": 3, "ttl": 1.5}
    script(node, **told)
    assert run("get", "k", "-n", node.address).stdout_bytes == b"\xff\0\n"
    shown = json.loads(run("get", "k", "--meta", "-o", "json", "-n", node.address).stdout)
    assert shown == {"key": "k", **told}
    assert node.seen[-1].command["meta"] is True
