"""How a data directory counts its moves, and which process a peer takes for a copy that was left behind."""

import pytest

from dkv.cluster.discovery import Sighting
from dkv.cluster.moves import MOVES_FILE, load_moves, new_moves, save_own_move
from dkv.cluster.precedence import Move
from dkv.directory import MemberInfo
from dkv.gossip.wire.internal_queries import Status
from dkv.runtime.files import OS_FILES

ME = MemberInfo("n1.00000001", "n1", "me:1", "me:2")
A, B, C = (MemberInfo("n2.00000002", "n2", f"{host}:1", f"{host}:2") for host in "abc")


def seen(member, moves):
    return Sighting(member, "c1", Status.ALIVE, 0, moves=moves)


@pytest.fixture
def directory(tmp_path):
    """The data directory of a node that has only ever run at ``A``."""
    save_own_move(tmp_path, new_moves(A), OS_FILES)
    return tmp_path


def start_at(directory, me):
    moves = load_moves(directory, me)
    save_own_move(directory, moves, OS_FILES)
    return moves


def after_move_to_b():
    moves = new_moves(ME)
    moves.follow([ME, B], [seen(B, 1)])
    return moves


def test_a_data_directory_counts_each_change_of_the_nodes_raft_address_once(directory):
    assert [start_at(directory, me).own_count for me in (A, B, B, C, A, A)] == [0, 1, 1, 2, 3, 3]


def test_an_address_change_is_not_counted_unless_it_was_saved(directory):
    assert load_moves(directory, B).own_count == 1
    assert start_at(directory, A).own_count == 0


def test_a_corrupt_byte_in_the_saved_file_makes_the_count_of_address_changes_unknown(directory, tmp_path):
    start_at(directory, B)
    whole = (tmp_path / MOVES_FILE).read_bytes()
    for place in range(len(whole)):
        for flipped_bits in (0x01, 0x80):
            (tmp_path / MOVES_FILE).write_bytes(
                whole[:place] + bytes([whole[place] ^ flipped_bits]) + whole[place + 1 :]
            )
            assert load_moves(tmp_path, B).own_count is None, place


@pytest.mark.parametrize(
    ("recorded", "count"),
    [([], 0), ([Move("b:1", "b:2", 2), Move("b:1", "b:2", 1)], 2), ([Move("a:1", "a:2", 2)], 3)],
)
def test_a_lost_count_of_address_changes_stays_unknown_until_a_peer_supplies_it(tmp_path, recorded, count):
    assert [start_at(tmp_path, B).own_count for _ in range(2)] == [None, None]
    moves = start_at(tmp_path, B)
    moves.on_change = lambda: (tmp_path / MOVES_FILE).write_bytes(moves.encode())
    moves.recover_own_count(recorded)
    assert start_at(tmp_path, C).own_count == count + 1


def test_a_count_of_address_changes_is_not_announced_if_it_cannot_be_saved(directory):
    moves = load_moves(directory, B)
    save_own_move(directory / "missing", moves, OS_FILES)
    assert moves.own_count is None


@pytest.mark.parametrize(
    ("process", "is_left_behind"),
    [
        pytest.param(seen(B, 1), False, id="the member"),
        pytest.param(seen(B, 0), False, id="the member, with a lower count"),
        pytest.param(seen(A, 0), True, id="the old host"),
        pytest.param(seen(C, 1), True, id="the old copy, at a third address"),
        pytest.param(seen(A, 2), False, id="the member, back at the old address"),
        pytest.param(seen(A, None), False, id="an older version"),
    ],
)
def test_a_member_is_accepted_at_a_new_address_only_if_it_reports_a_more_recent_address_change(process, is_left_behind):
    assert after_move_to_b().is_left_behind(process) is is_left_behind


def test_a_copy_of_a_node_at_another_address_does_not_lock_out_the_original_before_it_is_accepted():
    moves = new_moves(ME)
    moves.follow([ME, A], [seen(B, 1)])
    assert not moves.is_left_behind(seen(A, 0))


@pytest.mark.parametrize(
    ("rows", "gossip", "recorded"),
    [
        pytest.param([B], [seen(A, 0)], Move("b:1", "b:2", 1), id="the copy appears"),
        pytest.param([C], [seen(C, 2)], Move("c:1", "c:2", 2), id="another move"),
        pytest.param([C], [], Move("c:1", "c:2", 1), id="another move, while gossip is blocked"),
        pytest.param([B], [seen(B, 0)], None, id="the member has recovered no count"),
        pytest.param([B], [seen(B, None)], Move("b:1", "b:2", 1), id="the member has lost its file"),
        pytest.param([C], [seen(C, None)], None, id="the member has moved with an older version"),
        pytest.param([], [seen(B, 1)], None, id="the member was removed"),
    ],
)
def test_the_recorded_address_change_of_a_peer_is_kept_in_step_with_the_member_list(rows, gossip, recorded):
    moves = after_move_to_b()
    moves.follow([ME, *rows], gossip)
    assert moves.last_of(B.identity) == recorded


def test_recorded_address_changes_survive_a_restart(tmp_path):
    (tmp_path / MOVES_FILE).write_bytes(after_move_to_b().encode())
    restarted = load_moves(tmp_path, ME)
    assert (restarted.own_count, restarted.moved_peers()) == (0, [B])
