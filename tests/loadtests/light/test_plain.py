"""Which tests the light generator may send."""

import runpy
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace

import pytest
from dkv_harness.load.options import flags

LOADTESTS = Path(__file__).parents[3] / "loadtests"
NOT_OURS = "is not one of dkv's own users of get, set and delete"


@pytest.fixture
def why_not(monkeypatch):
    """Return the reason for the classes of an example's text. Importing ``dkv_users`` would patch Locust."""
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.light import plain
    from dkv_harness.load.users.user import KvUser
    from locust.event import Events

    monkeypatch.setattr(plain.linux, "has_timers", lambda: True)

    def ask(folder, text, *, module="dkv_users", listener=None, **options):
        path = folder / "example.py"
        path.write_text(text.replace("from dkv_harness.load.dkv_users import KvUser, install", ""))
        found = runpy.run_path(str(path), {"KvUser": KvUser}, module).values()
        users = [each for each in found if isinstance(each, type) and each.__module__ == module]
        environment = SimpleNamespace(parsed_options=flags.completed(Namespace(**options)), events=Events())
        if listener:
            environment.events.request.add_listener(listener)
        ask.operations = sorted(plain.operations_of(users[0]))
        return plain.why_not(environment, flags.plan_of(environment.parsed_options), users)

    return ask


def example(name="kv_mixed.py"):
    return (LOADTESTS / name).read_text()


@pytest.mark.parametrize(
    ("name", "weights"), [("kv_mixed.py", (1, 10, 4)), ("kv_read.py", (0, 19, 1)), ("kv_write.py", (1, 1, 8))]
)
def test_the_examples_are_plain_and_keep_their_weights(why_not, tmp_path, name, weights):
    assert why_not(tmp_path, example(name), dkv_read_share="0.5") == ""
    assert tuple(map(why_not.operations.count, ("delete", "get", "set"))) == weights


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("self.get()  #", 'self.get("colour")  #'),
        ("self.set()  #", "self.set(ttl=5)  #"),
        ("self.delete()", "self.delete(); self.get()"),
        ("self.delete()", "self.scan()"),
        ("self.delete()", "print()"),
        ("def remove(", "def on_start("),
        ("weight = 4", "def on_start(self): pass"),
        ("weight = 4", "def __init__(self, environment): super().__init__(environment)"),
        ("weight = 4", "def _key(self): return 'hot'"),
        ("weight = 4", "default_headers = {'X-Team': 'shop'}"),
        ("weight = 4", "proxy_host = 'localhost'"),
        ("class MixedUser(KvUser):", "class Base(KvUser):\n    abstract = True\nclass MixedUser(Base):"),
    ],
)
def test_an_edited_copy_of_an_example_needs_its_users(why_not, tmp_path, old, new):
    assert old in example()
    assert why_not(tmp_path, example().replace(old, new)) == f"MixedUser {NOT_OURS}"


@pytest.mark.parametrize(("name", "value"), [("default_headers", {"a": "b"}), ("on_start", lambda self: None)])
def test_a_patch_of_kv_user_needs_the_users(why_not, tmp_path, monkeypatch, name, value):
    monkeypatch.setattr(f"dkv_harness.load.users.user.KvUser.{name}", value)
    assert why_not(tmp_path, example()) == f"MixedUser {NOT_OURS}"


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"module": "locustfile"}, f"MixedUser {NOT_OURS}"),
        ({"listener": lambda **_: None}, "a listener of Locust's request event needs each request"),
        ({"dkv_generator": "users"}, "--dkv-generator is users"),
        ({"dkv_system": "etcd"}, "it works only with dkv"),
        ({"dkv_workload": "ycsb-a"}, "it runs no YCSB workload"),
        ({"dkv_events": "kill leader"}, "the users call dkv's Client"),
        ({"dkv_events": "kill leader", "dkv_client": "raw"}, ""),
    ],
)
def test_the_reason_names_what_needs_the_users(why_not, tmp_path, given, reason):
    assert why_not(tmp_path, example(), **given) == reason


@pytest.mark.parametrize(("name", "value"), [("proxy_host", "localhost"), ("default_headers", {"a": "b"})])
def test_a_setting_of_locusts_own_class_needs_the_users(why_not, tmp_path, monkeypatch, name, value):
    monkeypatch.setattr(f"locust.FastHttpUser.{name}", value)
    assert why_not(tmp_path, example()) == "MixedUser has a proxy or headers of its own"


def test_a_fixed_count_limits_the_requests_in_flight_and_so_needs_the_users(why_not, tmp_path):
    assert why_not(tmp_path, example().replace("weight = 4", "fixed_count = 2")) == "MixedUser has a fixed_count"
