"""How a data directory counts its moves, and which process a peer takes for a copy that was left behind."""

import pytest

from dkv.cluster.discovery import Sighting
from dkv.cluster.moves import MOVES_FILE, Moves, load_moves, save_own_move
from dkv.cluster.precedence import Move
from dkv.directory import MemberInfo
from dkv.gossip.wire.internal_queries import Status
from dkv.runtime.files import OS_FILES

ME = MemberInfo("n1.00000001", "n1", "me:1", "me:2")
A, B, C = (MemberInfo("n2.00000002", "n2", f"{host}:1", f"{host}:2") for host in "abc")


def seen(member, moves):
    return Sighting(member, "c1", Status.ALIVE, 0, moves=moves)


def start_at(directory, me, hints=(A,)):
    moves = load_moves(directory, me, hints)
    save_own_move(directory, moves, OS_FILES)
    return moves


def after_move_to_b():
    moves = Moves(ME)
    assert moves.follow([ME, B], [seen(B, 1)])
    return moves


def test_a_directory_counts_each_change_of_its_raft_address_once(tmp_path):
    assert start_at(tmp_path, A).own_count == 0
    assert not (tmp_path / MOVES_FILE).exists()
    assert [start_at(tmp_path, me).own_count for me in (B, B, C, A, A)] == [1, 1, 2, 3, 3]


def test_a_move_that_was_not_saved_is_not_counted(tmp_path):
    assert load_moves(tmp_path, B, [A]).own_count == 1
    assert start_at(tmp_path, A).own_count == 0


def test_no_damaged_byte_yields_a_wrong_count_or_address(tmp_path):
    start_at(tmp_path, B)
    whole = (tmp_path / MOVES_FILE).read_bytes()
    for place in range(len(whole)):
        for flipped_bits in (0x01, 0x80):
            (tmp_path / MOVES_FILE).write_bytes(
                whole[:place] + bytes([whole[place] ^ flipped_bits]) + whole[place + 1 :]
            )
            assert load_moves(tmp_path, B, [B]).own_count is None, place


def test_a_damaged_file_is_written_anew(tmp_path):
    (tmp_path / MOVES_FILE).write_bytes(b"")
    assert [start_at(tmp_path, A).own_count for _ in range(2)] == [None, 0]


def test_a_count_that_cannot_be_saved_is_not_announced(tmp_path):
    assert start_at(tmp_path / "missing", B).own_count is None


@pytest.mark.parametrize(
    ("process", "is_left_behind"),
    [
        pytest.param(seen(B, 1), False, id="the member"),
        pytest.param(seen(B, 0), False, id="the member, without its file"),
        pytest.param(seen(A, 0), True, id="the old host"),
        pytest.param(seen(C, 1), True, id="the old copy, at a third address"),
        pytest.param(seen(A, 2), False, id="the member, back at the old address"),
        pytest.param(seen(A, None), False, id="an older version"),
    ],
)
def test_a_moved_member_is_followed_elsewhere_only_with_a_higher_count(process, is_left_behind):
    assert after_move_to_b().is_left_behind(process) is is_left_behind


def test_a_duplicate_that_the_cluster_has_not_accepted_does_not_lock_out_its_original():
    moves = Moves(ME)
    assert not moves.follow([ME, A], [seen(B, 1)])
    assert not moves.is_left_behind(seen(A, 0))


@pytest.mark.parametrize(
    ("rows", "gossip", "recorded"),
    [
        pytest.param([B], [seen(A, 0)], Move("b:1", "b:2", 1), id="the copy appears"),
        pytest.param([C], [seen(C, 2)], Move("c:1", "c:2", 2), id="another move"),
        pytest.param([C], [], Move("c:1", "c:2", 1), id="another move, while gossip is blocked"),
        pytest.param([B], [seen(B, 0)], None, id="the member has lost its count"),
        pytest.param([B], [seen(B, None)], None, id="the member was downgraded"),
        pytest.param([], [seen(B, 1)], None, id="the member was removed"),
    ],
)
def test_the_record_follows_the_members_row(rows, gossip, recorded):
    moves = after_move_to_b()
    moves.follow([ME, *rows], gossip)
    assert moves.last_of(B.identity) == recorded


def test_the_moves_of_peers_survive_a_restart_beside_the_nodes_own(tmp_path):
    former = MemberInfo(ME.identity, ME.name, "former:1", "former:2")
    moves = Moves(ME, [former])
    moves.follow([former, B], [seen(B, 1)])
    (tmp_path / MOVES_FILE).write_bytes(moves.encode())
    restarted = load_moves(tmp_path, ME, [former])
    assert (restarted.own_count, restarted.moved_peers()) == (1, [B])
