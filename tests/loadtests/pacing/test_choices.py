"""What tags do to a fleet, whose load does not come from its tasks."""

from argparse import Namespace

import pytest


@pytest.fixture
def environment(monkeypatch):
    """A fleet whose only task is tagged ``heavy``, and an application whose only task is tagged ``light``."""
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")  # else its import replaces sockets and threads of all tests
    from dkv_harness.load.dkv_users import FleetUser
    from locust import User, tag
    from locust.env import Environment

    class Workers(FleetUser):
        tasks = (tag("heavy")(lambda _: None),)

    class App(User):
        tasks = (tag("light")(lambda _: None),)

    return Environment(user_classes=[Workers, App])


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({"exclude_tags": ["heavy"]}, ["Workers", "App"]),
        ({"exclude_tags": ["heavy", "light"]}, ["Workers"]),
        ({"tags": ["light"]}, ["App"]),
        ({"tags": ["light"], "user_classes": ["Workers", "App"]}, ["Workers", "App"]),
    ],
)
def test_only_tags_remove_a_fleet_and_only_one_that_is_not_named(environment, options, names):
    from dkv_harness.load.pacing.choices import drop_idle_users

    drop_idle_users(environment, Namespace(**options))
    assert [user.__name__ for user in environment.user_classes] == names


@pytest.mark.parametrize(
    ("options", "is_idle"),
    [({"tags": ["light"]}, True), ({"exclude_tags": ["heavy"]}, True), ({"exclude_tags": ["other"]}, False)],
)
def test_the_tag_filter_of_a_worker_leaves_a_fleet_a_task_and_does_not_warn(environment, caplog, options, is_idle):
    from dkv_harness.load.pacing.choices import idle

    fleet = environment.user_classes[0]
    expected = [idle] if is_idle else [*fleet.tasks]
    environment.parsed_options = Namespace(**options)
    environment._filter_tasks_by_tags()
    assert (fleet.tasks, caplog.messages) == (expected, [])
