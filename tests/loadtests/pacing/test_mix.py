"""Which class of users sends next in an open loop."""

from collections import Counter
from types import SimpleNamespace

import gevent
import pytest
from dkv_harness.load.counters.window import Window
from dkv_harness.load.pacing.mix import OWED_MAX, Mix, by_weight


def send(mix: Mix, free: str, count: int) -> Counter[str]:
    sent = Counter[str]()
    for _ in range(count):
        name = mix.first(free)
        mix.sent(name)
        sent[name] += 1
    return sent


def mixed(**users: int) -> Mix:
    mix = Mix()
    mix.weigh(users)
    return mix


@pytest.mark.parametrize("users", [{"a": 1, "b": 1}, {"a": 4, "b": 1, "c": 1}, {"a": 1, "b": 99}])
def test_requests_are_split_among_user_classes_in_proportion_to_their_user_counts(users: dict[str, int]) -> None:
    mix = mixed(**users)
    for _ in range(3):
        assert (send(mix, "abc", sum(users.values())), mix.behind()) == (users, None)


def test_a_user_class_that_was_skipped_is_reported_as_behind_and_catches_up() -> None:
    mix = mixed(a=1, b=1)
    assert (send(mix, "a", 20), mix.behind()) == ({"a": 20}, "b")
    assert (send(mix, "ab", 40), mix.behind()) == ({"a": 10, "b": 30}, None)


def test_a_user_class_makes_up_only_a_limited_number_of_requests_after_a_long_stall() -> None:
    mix = mixed(a=1, b=1)
    send(mix, "a", 10_000)
    assert send(mix, "ab", 1_000)["b"] == 500 + OWED_MAX


def test_the_pacer_distributes_requests_among_user_classes_by_weight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing.pacer import Pacer

    classes = dict.fromkeys("ab", SimpleNamespace(fixed_count=1))
    environment = SimpleNamespace(user_classes_by_name=classes, runner=SimpleNamespace(user_count=2))
    pacer, sent = Pacer(environment, lambda: Window(0)), Counter[str]()

    def user(name: str) -> None:
        while sent.total() < 40 or sent["a"] != 3 * sent["b"]:
            pacer.wait_until_due(name)
            sent[name] += 1

    gevent.get_hub().loop.update_now()  # Else the timeout counts from the last test that ran the hub.
    users = [gevent.spawn(user, name) for name in "ab"]
    pacer.set_rate(100, {"a": 3, "b": 1})
    try:
        assert gevent.joinall(users, timeout=60, raise_error=True, count=1), sent
    finally:
        pacer.set_rate(0, {})
        gevent.killall(users)


@pytest.mark.parametrize(
    ("users", "wanted"),
    [
        ({"a": 1, "b": 0, "not chosen": 0}, {"a": 0.75, "b": 0.25}),
        ({"a": 1, "b": 1, "fixed": 2}, {"a": 1.5, "b": 0.5, "fixed": 2}),
        ({"fixed": 1}, {"a": 0.75, "b": 0.25, "fixed": 1}),
    ],
)
def test_class_weights_are_kept_even_with_very_few_users(users: dict[str, int], wanted: dict[str, float]) -> None:
    assert by_weight(users, {"a": 3, "b": 1}) == wanted


@pytest.mark.parametrize(("chosen", "added"), [("abc", {"b"}), ("a", set())])
def test_the_pacer_adds_users_of_other_classes_even_if_one_user_could_send_the_whole_rate(
    monkeypatch: pytest.MonkeyPatch, chosen: str, added: set[str]
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.generators import schedule
    from dkv_harness.load.pacing import choices, pacer, rates

    classes = {name: type(name, (), {"take_turn": None, "weight": 1, "fixed_count": name == "c"}) for name in "abc"}
    runner = SimpleNamespace(state="running", user_count=1, target_user_classes_count={"a": 1})
    runner._users_dispatcher = SimpleNamespace(_user_classes=[classes[name] for name in chosen])
    environment = SimpleNamespace(
        user_classes=classes.values(), user_classes_by_name=classes, runner=runner, shape_class=None
    )
    pacing, found = pacer.Pacer(environment, lambda: Window(0)), set[str]()
    pacing.set_rate(0, rates.Rates(environment, None, None).mix(0))
    pacing._add, pacing._rate_per_s, pacing._schedule = found.add, 1, schedule.Schedule(1, 0)
    for now_s in range(10):
        monkeypatch.setattr(pacer, "perf_counter", lambda now_s=now_s: now_s + 0.5)
        pacing._idle["a"] = [SimpleNamespace(switch=lambda _: pacing._mix.sent("a"))]
        pacing._tick()
    assert found == added
    assert choices.left_out(environment) == ["c has no user: raise -u"]
