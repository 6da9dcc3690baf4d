"""What one turn sends: merged, held to the window, forgotten with its link."""

from dataclasses import replace

from dkv.raft.link_rate import LinkRate
from dkv.raft.messages import AppendEntries, AppendReply, SnapshotNotice, Vote
from dkv.raft.options import Options
from dkv.raft.outbox import Outbox
from tests.dkv.raft.doubles import B, C, entries_of

TERM = 4
NOW = 50.0
LOG = entries_of(*[TERM] * 20, first=2)
OPTIONS = replace(Options(), append_bytes=40, window_bytes=60)
"""An entry's command takes four bytes, or five from index 10 on."""
NOTICE = SnapshotNotice(TERM)


def append(previous, last, *, term=TERM):
    return AppendEntries(term, previous, TERM if previous > 1 else 0, 0, LOG[previous - 1 : last - 1])


def outbox_with(*messages, node=B):
    outbox = Outbox(OPTIONS)
    for message in messages:
        outbox.append(node, message, NOW)
    return outbox


def test_consecutive_appends_to_one_peer_in_a_turn_are_merged():
    outbox = outbox_with(append(1, 3), append(3, 5))
    assert outbox.take() == [(B, append(1, 5))]
    assert outbox.take() == []


def test_appends_to_different_peers_are_not_merged():
    outbox = outbox_with(append(1, 3))
    outbox.append(C, append(1, 3), NOW)
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(1, 5)), (C, append(1, 3))]


def test_appends_are_not_merged_beyond_the_append_size_limit():
    outbox = outbox_with(append(1, 9), append(9, 12))
    assert outbox.take() == [(B, append(1, 9)), (B, append(9, 12))]


def test_appends_are_not_merged_across_another_message_to_the_same_peer():
    outbox = outbox_with(append(1, 3))
    outbox.put(B, Vote(TERM))
    outbox.put(C, Vote(TERM))
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(1, 3)), (B, Vote(TERM)), (C, Vote(TERM)), (B, append(3, 5))]


def test_a_snapshot_notice_is_sent_once_per_turn_after_the_earlier_appends():
    outbox = outbox_with(append(1, 3))
    outbox.notify(B, NOTICE)
    outbox.notify(B, NOTICE)
    assert outbox.has_notice(B)
    assert outbox.take() == [(B, append(1, 3)), (B, NOTICE)]
    assert not outbox.has_notice(B)


def test_a_full_send_window_admits_new_entries_only_after_an_acknowledgement():
    outbox = Outbox(OPTIONS)
    pauses = [outbox.append(B, append(previous, previous + 3), NOW) for previous in (1, 4, 7, 10, 13)]
    assert pauses == [False, False, False, False, True]
    outbox.take()
    assert outbox.replied(B, lost=False)
    assert outbox.append(B, append(16, 17), NOW)
    assert outbox.take() == [(B, append(16, 16))]
    outbox.confirmed(B, 7, NOW)
    assert outbox.replied(B, lost=False)
    assert not outbox.append(B, append(16, 17), NOW)
    assert outbox.take() == [(B, append(16, 17))]
    assert outbox.take_resumed(NOW + 100) == []


def test_paused_sending_resumes_after_one_heartbeat_interval_if_the_peer_does_not_reply():
    outbox = outbox_with(*(append(previous, previous + 3) for previous in (1, 4, 7, 10, 13)))
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s * 0.9) == []
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s) == [B]
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s) == []
    assert not outbox.replied(B, lost=False)


def test_a_reconnected_link_starts_with_an_empty_window_and_is_not_paused():
    outbox = outbox_with(*(append(previous, previous + 3) for previous in (1, 4, 7, 10, 13)))
    outbox.take()
    outbox.link_up(B, LinkRate())
    outbox.append(B, append(1, 5), NOW)
    assert outbox.take() == [(B, append(1, 5))]
    assert not outbox.replied(B, lost=False)


def test_a_broken_link_drops_only_the_messages_queued_for_that_peer():
    outbox = outbox_with(append(1, 5))
    outbox.put(C, Vote(TERM))
    outbox.append(C, append(1, 3), NOW)
    outbox.put(B, AppendReply(TERM, 3, True, False))
    outbox.link_down(B)
    outbox.append(C, append(3, 5), NOW)
    outbox.append(B, append(1, 5), NOW)
    assert outbox.take() == [(C, Vote(TERM)), (C, append(1, 3)), (C, append(3, 5)), (B, append(1, 5))]


def test_only_appends_and_snapshot_notices_are_sent_before_the_disk_commit():
    outbox = outbox_with(append(1, 3))
    outbox.put(C, Vote(TERM))
    outbox.put(C, AppendReply(TERM, 3, success=True, reset=False))
    outbox.notify(C, NOTICE)
    assert outbox.take_early(TERM - 1) == []
    assert outbox.take_early(TERM) == [(B, append(1, 3)), (C, NOTICE)]
    assert outbox.take() == [(C, Vote(TERM)), (C, AppendReply(TERM, 3, success=True, reset=False))]


def test_an_append_sent_before_the_commit_is_not_merged_with_later_appends():
    outbox = outbox_with(append(1, 3))
    outbox.take_early(TERM)
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(3, 5))]


def test_appends_carry_the_peers_acknowledged_index_after_a_reconnect_or_a_refusal():
    outbox = outbox_with(append(1, 5))

    def reminders():
        for message in (append(5, 6), append(6, 7)):
            outbox.append(B, message, NOW)
        return [message.acknowledged_index for _, message in outbox.take()]

    outbox.take()
    outbox.confirmed(B, 5, NOW)
    assert reminders() == [0]
    outbox.link_up(B, LinkRate())
    assert reminders() == [5]
    outbox.replied(B, lost=True)
    assert reminders() == [5]
    outbox.forget_sent()
    assert reminders() == [0]
