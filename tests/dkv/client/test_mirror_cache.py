"""The file in which a mirror saves its keys."""

import fcntl
import os

import pytest

from dkv.client import BadArgument, Client
from dkv.client.mirrors import cache
from dkv.client.mirrors.cache import NotOurs, Saved, Saver
from dkv.store.cursors import Cursor, Position, encode_cursor
from tests.system.processes import eventually


def token(revision):
    return encode_cursor(Cursor(7, (Position(1, revision),)))


def saved(revision=5, prefix="flags/", cluster="c1"):
    return Saved(prefix, cluster, token(revision), 1.0, {"flags/text": f"é{revision}", "flags/bytes": b"\xff"})


@pytest.fixture
def path(tmp_path):
    return tmp_path / "flags"


def test_saved_keys_come_back_with_their_types_and_only_their_user_can_read_them(tmp_path, caplog):
    path = str(tmp_path / "new folder" / "flags")
    assert cache.load(path, "flags/") is None
    cache.store(path, saved())
    assert cache.load(path, "flags/") == saved()
    assert os.stat(path).st_mode & 0o077 == 0
    assert caplog.messages == []


@pytest.mark.parametrize(("revision", "kept"), [(4, 5), (5, 5), (6, 6)])
def test_a_lagging_worker_does_not_overwrite_newer_keys(path, revision, kept):
    cache.store(str(path), saved(5))
    cache.store(str(path), saved(revision))
    assert cache.load(str(path), "flags/") == saved(kept)


@pytest.mark.parametrize(
    ("revisions", "at", "improves"),
    [
        ({1: 5, 2: 5}, 2.0, False),
        ({1: 5, 2: 5}, 60.0, True),
        ({1: 5, 2: 6}, 2.0, True),
        ({1: 9, 2: 4}, 60.0, False),
        ({2: 6}, 2.0, True),
        ({2: 4}, 2.0, False),
    ],
)
def test_a_state_is_saved_only_if_it_is_newer_or_later_confirmed_and_behind_in_no_group(revisions, at, improves):
    def state(revisions, at):
        return Saved("", "c1", encode_cursor(Cursor(7, tuple(Position(*each) for each in revisions.items()))), at, {})

    assert state(revisions, at).improves_on(state({1: 5, 2: 5}, 1.0)) == improves


@pytest.mark.parametrize("other", [saved(1, cluster="c2"), saved(1, prefix="f")], ids=["cluster", "prefix"])
def test_the_keys_of_another_cluster_or_prefix_are_replaced_but_kept_beside(path, other):
    cache.store(str(path), saved())
    cache.store(str(path), other)
    assert cache.load(str(path), other.prefix) == other
    assert cache.load(f"{path}.dkv-old", "flags/") == saved()


def test_a_file_for_another_prefix_counts_as_no_cache(path, caplog):
    cache.store(str(path), saved())
    assert cache.load(str(path), "flags/a") is None
    assert "it has the keys under 'flags/'" in caplog.text


def test_a_file_that_is_cut_or_changed_anywhere_counts_as_no_cache(path):
    cache.store(str(path), saved())
    whole = path.read_bytes()
    for at in range(len(whole)):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            path.write_bytes(damaged)
            assert cache.load(str(path), "flags/") is None


@pytest.mark.parametrize("size", [0, 5, 20])
def test_an_empty_or_damaged_file_is_replaced(path, size):
    cache.store(str(path), saved(9))
    os.truncate(path, size)
    cache.store(str(path), saved())
    assert cache.load(str(path), "flags/") == saved()


@pytest.mark.parametrize("make", [lambda path: path.write_text("mine"), os.mkfifo, os.mkdir])
def test_a_file_that_dkv_did_not_write_is_never_replaced(path, make):
    make(path)
    before = path.stat()
    assert cache.load(str(path), "flags/") is None
    with pytest.raises(NotOurs):
        cache.store(str(path), saved())
    assert (path.stat().st_ino, path.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert os.listdir(path.parent) == [path.name]


def test_a_saver_waits_for_another_process_and_saves_the_newest_state_when_it_is_closed(path, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_INTERVAL_S", 1000)
    monkeypatch.setattr(cache, "CLOSE_S_MAX", 1000)
    saver = Saver(str(path), "flags/")
    with open(f"{path}.dkv-lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            cache.store(str(path), saved())
        saver.save_soon("c1", token(1), {"flags/a": "1"})
    eventually(path.exists, True)
    saver.save_soon("c1", token(2), {"flags/a": "2"})
    saver.save_soon("c1", token(3), {"flags/a": "3"})
    assert cache.load(str(path), "flags/").values == {"flags/a": "1"}
    saver.close()
    assert cache.load(str(path), "flags/").values == {"flags/a": "3"}


def test_a_saver_warns_once_and_keeps_trying_while_it_cannot_save(path, monkeypatch, caplog):
    monkeypatch.setattr(cache, "SAVE_INTERVAL_S", 0.001)
    path.write_text("mine")
    saver = Saver(str(path), "flags/")
    saver.save_soon("c1", token(1), {})
    eventually(lambda: "cannot save its keys" in caplog.text, True)
    path.unlink()
    eventually(path.exists, True)
    saver.close()
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("wrong", ["", True, b"flags", "a\0b"])
def test_a_cache_must_be_a_path(wrong):
    with pytest.raises(BadArgument, match="path of a file"):
        Client("127.0.0.1:1").mirror("flags/", cache=wrong)
