"""The file in which a mirror saves its keys."""

import errno
import fcntl
import os
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest

from dkv.client import BadArgument, Client
from dkv.client.mirrors import cache, cache_files
from dkv.client.mirrors.cache import Saved
from dkv.client.mirrors.cache_files import NotOurs
from dkv.client.mirrors.saver import Saver
from dkv.store.cursors import Cursor, Position, encode_cursor
from tests.dkv.client.interpreter import run_python
from tests.waiting import eventually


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
    monkeypatch.setattr("dkv.client.mirrors.saver.SAVE_INTERVAL_S", 1000)
    monkeypatch.setattr("dkv.client.mirrors.saver.CLOSE_S_MAX", 1000)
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
    monkeypatch.setattr("dkv.client.mirrors.saver.SAVE_INTERVAL_S", 0.001)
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


def test_a_time_in_the_future_counts_as_now_and_is_corrected_by_the_next_save(path):
    future = Saved("flags/", "c1", token(5), time.time() + 3600, {})
    cache.store(str(path), future)
    assert cache.load(str(path), "flags/").age_s() == 0
    cache.store(str(path), saved(5))
    assert cache.load(str(path), "flags/") == saved(5)


@pytest.mark.parametrize(("size_bytes", "interval_s"), [(400_000, 0), (12_000_000, 30), (10**9, 50)])
def test_a_large_file_is_saved_less_often_but_at_least_once_a_minute(path, size_bytes, interval_s):
    path.touch()
    os.truncate(path, size_bytes)
    assert cache.interval_s(str(path)) == interval_s


@pytest.mark.parametrize(("age_s", "is_saved"), [(0, False), (60, True), (-3600, True)])
def test_a_large_file_waits_for_the_interval_since_the_save_of_any_process(path, monkeypatch, age_s, is_saved):
    monkeypatch.setattr(cache, "BYTES_PER_S", 1)
    cache.store(str(path), saved(5))
    os.utime(path, (0, time.time() - age_s))
    with suppress(cache.TooSoon):
        cache.store(str(path), saved(6), is_paced=True)
    assert cache.load(str(path), "flags/") == saved(6 if is_saved else 5)


def test_a_saver_holds_a_large_file_back_until_it_is_closed(path, monkeypatch, caplog):
    monkeypatch.setattr(cache, "BYTES_PER_S", 1)
    monkeypatch.setattr("dkv.client.mirrors.saver.CLOSE_S_MAX", 1000)
    cache.store(str(path), saved(5))
    tried = []
    check_pace = cache._check_pace
    monkeypatch.setattr(cache, "_check_pace", lambda path: tried.append(path) or check_pace(path))
    saver = Saver(str(path), "flags/")
    saver.save_soon("c1", token(6), {})
    eventually(lambda: len(tried), 1)
    assert cache.load(str(path), "flags/") == saved(5)
    saver.close()
    assert (cache.load(str(path), "flags/").values, caplog.messages) == ({}, [])


@pytest.mark.parametrize("revision", [5, 6], ids=["nothing to save", "a change"])
def test_a_leftover_part_is_removed_whatever_it_holds(path, revision):
    cache.store(str(path), saved(5))
    path.with_suffix(".dkv-new").write_bytes(bytes(100))
    cache.store(str(path), saved(revision))
    assert sorted(os.listdir(path.parent)) == ["flags", "flags.dkv-lock"]
    assert cache.load(str(path), "flags/") == saved(revision)


def test_a_failed_save_leaves_no_part_behind(path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(cache_files.linux, "sync", fail)
    with pytest.raises(OSError, match="No space"):
        cache.store(str(path), saved())
    assert os.listdir(path.parent) == ["flags.dkv-lock"]


@pytest.mark.parametrize(("mode", "counts"), [(0o600, True), (0o664, True), (0o666, False)])
def test_a_file_that_everyone_may_write_counts_as_no_cache_and_is_replaced(path, caplog, mode, counts):
    cache.store(str(path), saved(9))
    path.chmod(mode)
    assert cache.load(str(path), "flags/") == (saved(9) if counts else None)
    assert ("every user may write flags" in caplog.text) != counts
    cache.store(str(path), saved(5))
    assert cache.load(str(path), "flags/") == saved(9 if counts else 5)


def test_own_links_are_followed_also_to_a_missing_file(tmp_path):
    (tmp_path / "folder" / "deeper").mkdir(parents=True)
    (tmp_path / "alias").symlink_to("folder/deeper")
    (tmp_path / "folder" / "first").symlink_to("../second")
    (tmp_path / "second").symlink_to(tmp_path / "flags")
    assert cache.locate(f"{tmp_path}/alias/../first", "") == str(tmp_path.resolve() / "flags")


ROOT, SERVICE, OWNER, STRANGER = 0, 60001, 60002, 60003


@pytest.fixture
def folder():
    """A folder that every user can reach."""
    if os.geteuid() != ROOT:
        pytest.skip("it takes root to act as several users")
    with TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


@contextmanager
def acting_as(user):
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(ROOT)


@pytest.mark.root
@pytest.mark.parametrize("user", [ROOT, SERVICE, OWNER, STRANGER])
@pytest.mark.parametrize("owned", ["flags", "link"])
def test_a_file_or_a_link_counts_only_if_this_user_root_or_the_folders_owner_owns_it(folder, caplog, user, owned):
    cache.store(str(folder / "flags"), saved())
    (folder / "link").symlink_to("flags")
    (folder / "flags").chmod(0o644)
    folder.chmod(0o1777)
    os.chown(folder, OWNER, -1)
    os.lchown(folder / owned, user, -1)
    with acting_as(SERVICE):
        path = cache.locate(str(folder / "link"), "flags/")
        assert (path and cache.load(path, "flags/")) == (None if user == STRANGER else saved())
    assert (f"belongs to user {STRANGER}" in caplog.text) == (user == STRANGER)


@pytest.mark.root
@pytest.mark.parametrize(("earlier", "owner"), [(None, ROOT), (ROOT, ROOT), (STRANGER, ROOT), (SERVICE, SERVICE)])
def test_root_gives_away_the_lock_but_a_cache_only_if_it_replaces_one_of_the_folders_owner(folder, earlier, owner):
    if earlier is not None:
        cache.store(str(folder / "flags"), saved(5))
        os.chown(folder / "flags", earlier, -1)
    os.chown(folder, SERVICE, -1)
    cache.store(str(folder / "flags"), saved(6))
    assert {each.name: each.stat().st_uid for each in folder.iterdir()} == {"flags": owner, "flags.dkv-lock": SERVICE}


@pytest.mark.root
def test_a_service_saves_in_the_folders_that_root_has_created_in_its_own(folder):
    path = str(folder / "cache/shop/flags")
    os.chown(folder, SERVICE, -1)
    cache.store(path, saved(5))
    assert {each.name for each in folder.rglob("*") if each.stat().st_uid != SERVICE} == {"flags"}
    with acting_as(SERVICE):
        cache.store(path, saved(6))
        assert cache.load(path, "flags/") == saved(6)


@pytest.mark.root
def test_root_keeps_what_it_could_not_use_after_giving_it_away(folder):
    only_chown = ["setpriv", "--bounding-set=-all,+chown", "--inh-caps=-all"]
    if subprocess.run([*only_chown, "true"], check=False).returncode:
        pytest.skip("this root cannot drop capabilities")
    path = str(folder / "shop/flags")
    folder.chmod(0o777)
    os.chown(folder, SERVICE, -1)
    program = f"from {__name__} import cache, saved\nfor index in 5, 6: cache.store({path!r}, saved(index))"
    subprocess.run([*only_chown, sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3])
    assert cache.load(path, "flags/") == saved(6)
    assert {each.stat().st_uid for each in folder.rglob("*")} == {ROOT}


def test_a_mock_of_open_does_not_affect_the_cache(tmp_path):
    with mock.patch("builtins.open", mock.mock_open(read_data="text")):
        cache.store(str(tmp_path / "flags"), saved())
        assert cache.load(str(tmp_path / "flags"), "flags/") == saved()


def test_under_pyfakefs_the_cache_uses_none_of_the_programs_real_files(tmp_path):
    program = f"""
import os
from pyfakefs.fake_filesystem_unittest import Patcher
from {__name__} import cache, saved
logs = [os.open({str(tmp_path)!r} + f"/{{number}}", os.O_WRONLY | os.O_CREAT) for number in range(5)]
with Patcher():
    for index in 5, 6:
        cache.store("/var/cache/shop/flags", saved(index))
    assert cache.load("/var/cache/shop/flags", "flags/") == saved(6)
assert [os.fstat(log).st_size for log in logs] == [0] * 5
"""
    run_python(program)


@pytest.mark.root
def test_root_leaves_a_services_cache_alone_in_a_shared_folder_of_roots(folder, caplog):
    path = str(folder / "flags")
    folder.chmod(0o777)
    with acting_as(SERVICE):
        cache.store(path, saved(5))
    saver = Saver(path, "flags/")
    saver.save_soon(saved().cluster, saved(6).token, {})
    saver.close()
    assert f"cannot save its keys in {path}: flags belongs to user {SERVICE}" in caplog.text
    with acting_as(SERVICE):
        assert cache.load(path, "flags/") == saved(5)


@pytest.mark.root
def test_root_does_not_give_away_another_file_that_is_linked_as_the_lock(folder):
    (folder / "precious").touch()
    os.link(folder / "precious", folder / "flags.dkv-lock")
    os.chown(folder, SERVICE, -1)
    cache.store(str(folder / "flags"), saved())
    assert (folder / "precious").stat().st_uid == ROOT


@pytest.mark.root
@pytest.mark.parametrize("owner", [SERVICE, OWNER])
def test_an_unreadable_file_is_renamed_only_in_the_services_own_folder_and_never_overwritten(folder, owner):
    path = str(folder / "flags")
    cache.store(path, saved(5))
    folder.chmod(0o777)
    os.chown(folder, owner, -1)
    with acting_as(SERVICE), suppress(PermissionError):
        cache.store(path, saved(6))
    found = [cache.load(str(each), "flags/") for each in sorted(folder.iterdir()) if "lock" not in each.name]
    assert found == ([saved(6), saved(5)] if owner == SERVICE else [saved(5)])
