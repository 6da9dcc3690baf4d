"""Who is who, and where: rows, gossip, hints."""

from pathlib import Path
from typing import Any

import pytest

from dkv.directory import (
    Directory,
    HintsFile,
    MemberInfo,
    checked,
    encode_hints,
    key_of,
    load_hints,
    members_in,
    name_in,
    recall_targets,
)
from dkv.errors import BadRequest, StartupError
from dkv.kv.commands import Row
from dkv.runtime.files import OS_FILES
from tests.dkv.membership_stage import N1, N2, N3, N4


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"identity": "n4"}, "not an identity"),
        ({"identity": "n5.0000000a"}, "not an identity"),
        ({"identity": "n4.xyz"}, "not an identity"),
        ({"name": "n 4", "identity": "n 4.0000000a"}, "not an identity"),
        ({"rest": "30004"}, "HOST:PORT"),
        ({"raft": "127.0.0.1:0"}, "port 0"),
    ],
)
def test_a_member_record_with_an_invalid_field_is_refused(changes: dict[str, str], says: str) -> None:
    with pytest.raises(BadRequest, match=says):
        checked(MemberInfo(**{field: getattr(N4, field) for field in ("identity", "name", "rest", "raft")} | changes))


def test_the_members_saved_on_disk_are_used_until_the_replicated_member_list_is_complete() -> None:
    directory = Directory(N1, [N2, N3])
    assert [info.name for info in directory.members()] == ["n2", "n3"]
    moved = MemberInfo(N2.identity, N2.name, "127.0.0.1:1", "127.0.0.1:2")
    directory.follow([moved], complete=False)
    assert directory.members() == [moved, N3]
    hint = directory.hint(N3.identity)
    assert hint is not None
    assert hint.rest == N3.rest
    directory.follow([moved], complete=True)
    assert directory.members() == [moved]
    assert directory.hint(N3.identity) is None
    assert directory.find(N1.identity) == N1
    assert directory.hint(None) is None


def test_gossip_updates_member_addresses_but_does_not_change_who_is_a_member() -> None:
    directory = Directory(N1, [N2, N3])
    moved = MemberInfo(N2.identity, N2.name, "127.0.0.1:1", "127.0.0.1:2")
    assert directory.hear([N1, moved, N4])
    assert not directory.hear([moved, N4])
    assert directory.members() == [moved, N3, N4], "nobody has told yet who belongs"
    assert directory.hear([])
    assert directory.members() == [moved, N3, N4], "it is where it was, until there is a row"
    assert directory.hear([moved, N4])
    directory.follow([N1, N2, N3], complete=False)
    assert directory.members() == [N1, moved, N3, N4]
    directory.follow([N1, N2, N3], complete=True)
    assert directory.members() == [N1, moved, N3]
    assert directory.find(N2.identity) == moved
    assert directory.find(N4.identity) is None
    assert directory.row(N2.identity) == N2
    hint = directory.hint(N2.identity)
    assert hint is not None
    assert hint.rest == moved.rest
    assert directory.hear([])
    assert directory.members() == [N1, N2, N3]
    hint = directory.hint(N2.identity)
    assert hint is not None
    assert hint.rest == N2.rest


def test_the_member_list_ignores_system_rows_that_are_not_member_records() -> None:
    value = '{"identity":"n1.0000000a","name":"n1","rest":"127.0.0.1:30001","raft":"127.0.0.1:50001"}'
    assert members_in({key_of(N1.identity): Row(value, 1), "\x00other": Row("1", 1)}) == [N1]


def test_the_saved_member_list_is_loaded_again_or_is_empty_if_the_file_is_damaged(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    assert load_hints(path) == []
    path.write_bytes(encode_hints([N1, N2]))
    assert load_hints(path) == [N1, N2]
    path.write_text("{")
    assert load_hints(path) == []


def test_an_empty_member_list_does_not_overwrite_the_saved_member_list(tmp_path: Path) -> None:
    """A founder stopped before its own row is there must find its former ports again."""
    begun: list[object] = []
    HintsFile(tmp_path / "members.json", lambda work, done: begun.append(work)).remember([])
    assert begun == []


def test_the_member_list_file_is_written_by_one_job_at_a_time_and_ends_with_the_latest_list(tmp_path: Path) -> None:
    begun: list[tuple[Any, Any]] = []
    file = HintsFile(tmp_path / "members.json", lambda work, done: begun.append((work, done)))
    for members in ([N1], [N1, N2], [N1, N3]):
        file.remember(members)
    while begun:
        assert len(begun) == 1
        work, done = begun.pop()
        done(work())
    assert load_hints(tmp_path / "members.json") == [N1, N3]
    file.remember([N2])
    begun.pop()[1](OSError("full"))
    with pytest.raises(ValueError, match="bug"):
        file.remember([N2]) or begun.pop()[1](ValueError("bug"))


def test_the_node_name_is_extracted_from_a_node_identity() -> None:
    assert [name_in(identity) for identity in ("n1.0000000a", "n1")] == ["n1", "n1"]


# Whom a newcomer was told to join: kept from its first start on.


def test_join_addresses_are_remembered_for_a_later_start_without_the_join_option(tmp_path: Path) -> None:
    path = tmp_path / "join.json"
    assert recall_targets(path, [], OS_FILES) == ()
    assert not path.exists()
    assert recall_targets(path, ["127.0.0.1:40001"], OS_FILES) == ("127.0.0.1:40001",)
    assert recall_targets(path, [], OS_FILES) == ("127.0.0.1:40001",)
    assert recall_targets(path, ["127.0.0.1:40002", "[::1]:40003"], OS_FILES) == ("127.0.0.1:40002", "[::1]:40003")
    assert recall_targets(path, [], OS_FILES) == ("127.0.0.1:40002", "[::1]:40003")


@pytest.mark.parametrize("content", [b"", b"[", b"{}", b"[1]", b"\xff"])
def test_an_unreadable_join_file_fails_the_start_instead_of_founding_a_cluster(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "join.json"
    path.write_bytes(content)
    with pytest.raises(StartupError, match="has no readable list of members to join"):
        recall_targets(path, [], OS_FILES)


def test_startup_fails_if_the_join_targets_cannot_be_saved(tmp_path: Path) -> None:
    with pytest.raises(StartupError, match=r"join\.json"):
        recall_targets(tmp_path / "missing" / "join.json", ["127.0.0.1:1"], OS_FILES)


@pytest.mark.slow
def test_a_flipped_bit_in_the_hints_file_never_yields_a_wrong_member(tmp_path: Path) -> None:
    path = tmp_path / "members.json"
    path.write_bytes(encode_hints([N1]))
    whole = path.read_bytes()
    for bit in range(8 * len(whole)):
        path.write_bytes((int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole)))
        assert load_hints(path) in ([], [N1])


def test_a_saved_new_member_address_overrides_the_old_one_until_log_replay_is_complete() -> None:
    moved = MemberInfo(N2.identity, N2.name, "127.0.0.9:1", "127.0.0.9:2")
    directory = Directory(N1, [N2], [moved])
    directory.follow([N1, N2], complete=False)
    assert (directory.find(N2.identity), directory.members()) == (moved, [N1, moved])
    directory.follow([N1, N2], complete=True)
    assert (directory.find(N2.identity), directory.members()) == (N2, [N1, N2])
