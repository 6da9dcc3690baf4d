"""``dkv backup`` against servers that fail in each way."""

import errno
import json
import os
import pty
import subprocess
import sys
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from dkv.cli import download
from dkv.cli.download import candidates
from tests.system.commands import dkv
from tests.system.kept_backup import NEWEST, NEWEST_SHARDED

BACKUP = NEWEST.read_bytes()
OF_ANOTHER_CLUSTER = NEWEST_SHARDED.read_bytes()


def refusal(status, code):
    return status, json.dumps({"error": "No.", "code": code}).encode()


@pytest.fixture
def serve(monkeypatch):
    """``serve(status, body)`` is the address of a server that always answers so. With status 0 it never answers."""
    monkeypatch.setattr(download, "PAUSE_S", 0.001)
    ended = threading.Event()

    def begin(status, body=b""):
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                if status:
                    self.wfile.write(b"HTTP/1.0 %d -\r\n\r\n%s" % (status, body))
                else:
                    ended.wait(60)

        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        return f"127.0.0.1:{server.server_port}"

    with ExitStack() as stack:
        yield begin
        ended.set()


@pytest.mark.parametrize(
    ("reply", "code", "said"),
    [
        ((200, BACKUP[:-1]), 4, "cut short"),
        ((200, BACKUP[:999] + b"rot" + BACKUP[1002:]), 4, "checksum"),
        ((200, b"<html>"), 4, "does not begin"),
        (refusal(404, "ROUTE_NOT_FOUND"), 1, "ROUTE_NOT_FOUND"),
        (refusal(507, "NO_SPACE"), 1, "NO_SPACE"),
    ],
)
def test_a_failed_backup_keeps_the_existing_file_and_the_next_node_is_tried(serve, tmp_path, reply, code, said):
    file, bad = tmp_path / "file", serve(*reply)
    file.write_text("earlier")
    assert said in dkv("backup", file, "--direct", "-n", bad, code=code).stderr
    assert (os.listdir(tmp_path), file.read_text()) == (["file"], "earlier")
    dkv("backup", file, "--direct", "-n", f"{bad},{serve(200, BACKUP)}")
    assert (os.listdir(tmp_path), file.read_bytes()) == (["file"], BACKUP)


@pytest.mark.slow
def test_a_backup_from_a_stalled_node_times_out_and_the_next_node_is_tried(serve, tmp_path, monkeypatch):
    file, still = tmp_path / "file", serve(0)
    assert "--timeout" in dkv("backup", file, "--direct", "-n", still, "--timeout", 0.1, code=4).stderr
    monkeypatch.setattr(download, "TIMEOUT_S", 0.1)
    dkv("backup", file, "--direct", "-n", f"{still},{serve(200, BACKUP)}")
    assert file.read_bytes() == BACKUP


def test_a_backup_to_an_unusable_path_or_full_disk_fails_and_leaves_no_file(serve, tmp_path, monkeypatch):
    def full(fd, data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    reach = ("--direct", "-n", serve(200, BACKUP))
    os.mkfifo(tmp_path / "pipe")
    for place, code in ((tmp_path, 2), (tmp_path / "pipe", 2), (tmp_path / "absent" / "file", 5)):
        dkv("backup", place, *reach, code=code)
    monkeypatch.setattr("dkv.runtime.files.write_all", full)
    assert "No space" in dkv("backup", tmp_path / "file", *reach, code=5).stderr
    assert os.listdir(tmp_path) == ["pipe"]


def files_in(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_a_backup_of_another_cluster_is_kept_under_a_name_with_its_id(serve, tmp_path):
    file = tmp_path / "daily"
    file.write_bytes(OF_ANOTHER_CLUSTER)
    kept = f"daily.{json.loads(dkv('backup', '--check', file, '-o', 'json').stdout)['cluster']}"
    dkv("backup", file, "--direct", "-n", serve(200, BACKUP[:-1]), code=4)
    assert files_in(tmp_path) == {"daily": OF_ANOTHER_CLUSTER}

    reach = ("--direct", "-n", serve(200, BACKUP))
    assert f"It is kept as {tmp_path / kept}." in dkv("backup", file, *reach).stderr
    assert dkv("backup", file, *reach).stderr == ""
    assert files_in(tmp_path) == {"daily": BACKUP, kept: OF_ANOTHER_CLUSTER}

    file.write_bytes(OF_ANOTHER_CLUSTER[:-1])
    dkv("backup", file, *reach)
    assert files_in(tmp_path) == {"daily": BACKUP, kept: OF_ANOTHER_CLUSTER, f"{kept}.2": OF_ANOTHER_CLUSTER[:-1]}


@pytest.mark.parametrize("is_readable", [True, False], ids=["damaged header", "no permission"])
def test_a_backup_whose_cluster_cannot_be_read_is_kept(serve, tmp_path, monkeypatch, is_readable):
    def refuse(*arguments):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    earlier = BACKUP[:30] + b"rot" + BACKUP[33:] if is_readable else BACKUP
    (tmp_path / "daily").write_bytes(earlier)
    with monkeypatch.context() as patch:
        if not is_readable:
            patch.setattr(Path, "open", refuse)
        assert "could not be read" in dkv("backup", tmp_path / "daily", "--direct", "-n", serve(200, BACKUP)).stderr
    assert files_in(tmp_path) == {"daily": BACKUP, "daily.unknown": earlier}


def test_a_backup_prefers_followers_to_the_leader_as_the_source():
    members = [{"rest": name, "leader": name == "a", "reachable": name != "d"} for name in "abcd"]
    assert candidates(["proxy", "a", "c"], {"members": members}) == ["c", "b", "a", "proxy"]


def test_a_backup_to_stdout_tries_the_next_node_if_nothing_has_been_printed_yet(serve):
    nodes = f"{serve(200, BACKUP[:-1])},{serve(200, BACKUP)}"
    assert dkv("backup", "-", "--direct", "-n", nodes).stdout_bytes == BACKUP
    done = dkv("backup", "-", "--direct", "-n", serve(200, BACKUP), "-o", "json")
    assert done.stdout_bytes == BACKUP
    assert json.loads(done.stderr) == json.loads(dkv("backup", "--check", "-", "-o", "json", stdin=BACKUP).stdout)


@pytest.mark.parametrize("bad", [BACKUP[:-1], BACKUP[:999] + b"rot" + BACKUP[1002:], BACKUP + b"x"], ids=len)
def test_the_output_of_an_interrupted_backup_to_stdout_fails_the_backup_check(serve, monkeypatch, bad):
    monkeypatch.setattr(download, "CHUNK_BYTES", 100)
    failed = dkv("backup", "-", "--direct", "-n", f"{serve(200, bad)},{serve(200, BACKUP)}", code=4)
    assert (failed.stdout_bytes, "discard it" in failed.stderr) == (bad[:-100], True)
    assert "cut short" in dkv("backup", "--check", "-", stdin=failed.stdout_bytes, code=1).stderr


def test_the_path_dot_slash_dash_means_a_file_rather_than_stdin_or_stdout(serve, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    dkv("backup", "./-", "--direct", "-n", serve(200, BACKUP))
    assert (tmp_path / "-").read_bytes() == BACKUP
    dkv("backup", "--check", "./-")
    dkv("restore", "./-", "--data-dir", "n1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("opened", "stream", "more", "code", "said"),
    [
        (pty.openpty, "stdout", [], 2, "is a terminal"),
        (pty.openpty, "stdin", ["--check"], 2, "or a terminal"),
        (os.pipe, "stdout", [], 5, "Broken pipe. No backup was saved"),
    ],
)
def test_a_backup_to_a_terminal_or_closed_pipe_fails_without_a_traceback(serve, opened, stream, more, code, said):
    command = [sys.executable, "-m", "dkv", "backup", "-", *more, "--direct", "-n", serve(200, BACKUP)]
    far, near = opened()
    with open(far, "rb") as other_end, open(near, "wb"):
        if opened is os.pipe:
            other_end.close()
        done = subprocess.run(command, stderr=subprocess.PIPE, text=True, timeout=120, **{stream: near})
    assert (done.returncode, said in done.stderr, "Traceback" in done.stderr) == (code, True, False)
