"""Whose use of a lock object is whose, as the ``contextvars`` contexts count them."""

from contextvars import Context

from dkv.client.locking.callers import USERS_MAX, start_use


def test_a_caller_still_owns_its_lock_after_using_many_other_locks() -> None:
    context = Context()
    starts = [context.run(start_use) for _ in range(USERS_MAX + 2)]
    assert all(context.run(start.is_own) for start in starts)
    assert not any(Context().run(start.is_inherited) for start in starts)


def test_copies_of_a_context_share_the_earlier_uses_but_not_each_others_later_ones() -> None:
    parent = Context()
    earlier = parent.run(start_use)
    one, other = parent.copy(), parent.copy()
    starts = [earlier, one.run(start_use), other.run(start_use)]
    inherited = [[context.run(start.is_inherited) for start in starts] for context in (parent, one, other)]
    assert inherited == [[True, False, False], [True, True, False], [True, False, True]]
