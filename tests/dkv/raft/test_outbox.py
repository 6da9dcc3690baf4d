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


def test_a_turns_appends_to_one_peer_become_one():
    outbox = outbox_with(append(1, 3), append(3, 5))
    assert outbox.take() == [(B, append(1, 5))]
    assert outbox.take() == []


def test_peers_do_not_share_messages():
    outbox = outbox_with(append(1, 3))
    outbox.append(C, append(1, 3), NOW)
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(1, 5)), (C, append(1, 3))]


def test_no_message_outgrows_an_append():
    outbox = outbox_with(append(1, 9), append(9, 12))
    assert outbox.take() == [(B, append(1, 9)), (B, append(9, 12))]


def test_another_message_keeps_its_place_behind_what_was_said_before_it():
    outbox = outbox_with(append(1, 3))
    outbox.put(B, Vote(TERM))
    outbox.put(C, Vote(TERM))
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(1, 3)), (B, Vote(TERM)), (C, Vote(TERM)), (B, append(3, 5))]


def test_one_notice_per_turn_comes_behind_the_appends_before_it():
    outbox = outbox_with(append(1, 3))
    outbox.notify(B, NOTICE)
    outbox.notify(B, NOTICE)
    assert outbox.has_notice(B)
    assert outbox.take() == [(B, append(1, 3)), (B, NOTICE)]
    assert not outbox.has_notice(B)


def test_any_reply_ends_a_pause_but_only_an_acknowledgement_opens_the_window():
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


def test_a_pause_without_an_answer_ends_after_a_heartbeat():
    outbox = outbox_with(*(append(previous, previous + 3) for previous in (1, 4, 7, 10, 13)))
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s * 0.9) == []
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s) == [B]
    assert outbox.take_resumed(NOW + OPTIONS.heartbeat_s) == []
    assert not outbox.replied(B, lost=False)


def test_a_new_link_carries_nothing_and_is_not_paused():
    outbox = outbox_with(*(append(previous, previous + 3) for previous in (1, 4, 7, 10, 13)))
    outbox.take()
    outbox.link_up(B, LinkRate())
    outbox.append(B, append(1, 5), NOW)
    assert outbox.take() == [(B, append(1, 5))]
    assert not outbox.replied(B, lost=False)


def test_a_link_that_broke_takes_its_messages_along_and_those_to_others_stay():
    outbox = outbox_with(append(1, 5))
    outbox.put(C, Vote(TERM))
    outbox.append(C, append(1, 3), NOW)
    outbox.put(B, AppendReply(TERM, 3, True, False))
    outbox.link_down(B)
    outbox.append(C, append(3, 5), NOW)
    outbox.append(B, append(1, 5), NOW)
    assert outbox.take() == [(C, Vote(TERM)), (C, append(1, 3)), (C, append(3, 5)), (B, append(1, 5))]


def test_only_what_promises_nothing_leaves_early_and_only_in_a_durable_term():
    outbox = outbox_with(append(1, 3))
    outbox.put(C, Vote(TERM))
    outbox.put(C, AppendReply(TERM, 3, success=True, reset=False))
    outbox.notify(C, NOTICE)
    assert outbox.take_early(TERM - 1) == []
    assert outbox.take_early(TERM) == [(B, append(1, 3)), (C, NOTICE)]
    assert outbox.take() == [(C, Vote(TERM)), (C, AppendReply(TERM, 3, success=True, reset=False))]


def test_what_left_early_is_not_merged_with_what_follows():
    outbox = outbox_with(append(1, 3))
    outbox.take_early(TERM)
    outbox.append(B, append(3, 5), NOW)
    assert outbox.take() == [(B, append(3, 5))]


def test_a_peer_is_reminded_of_what_it_confirmed_on_a_new_link_and_after_a_refusal():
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
