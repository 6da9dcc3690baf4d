"""A set-up file has the options of ``up``, and an error names its line or its key."""

import shlex

import pytest
from dkv_harness.cli.lifecycle import up
from dkv_harness.cluster import setup_file
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.cluster.configuration.service import Service
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import UsageError
from dkv_harness.runtime import masking

WHOLE = """\
nodes = 5
production = true
round-trip = "1ms"
flush = 0
cpu = 0.25
groups = 3
zones = ["a", "b"]
gossip-key = true
fault-port = false
import = "seed.jsonl"

[services.shop]
command = "uvicorn app:app --port $PORT"
ready = "/healthz"
ready-timeout = "2m"
env = { WORKERS = 2, NAME = "café" }
"""
SHOP = '[services.shop]\ncommand = "x"\n'


@pytest.fixture
def read(tmp_path):
    (tmp_path / "seed.jsonl").touch()

    def read(text, encoding="utf-8"):
        (tmp_path / "testbed.toml").write_bytes(text.encode(encoding))
        return setup_file.read(tmp_path / "testbed.toml")

    return read


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_a_file_describes_the_cluster_its_data_and_its_services(read, tmp_path, encoding, newline):
    setup = read(WHOLE.replace("\n", newline), encoding)
    layout = Layout(3, None, ("a", "b"))
    assert setup.spec({}) == ClusterSpec(
        nodes=5, production=True, round_trip_s=0.001, flush_s=0, cpu=0.25, layout=layout, fault_ports=False
    )
    assert setup.import_file == tmp_path / "seed.jsonl"
    assert setup.services == (
        Service(
            name="shop",
            command="uvicorn app:app --port $PORT",
            folder=str(tmp_path),
            ready="/healthz",
            ready_timeout_s=120,
            env={"WORKERS": "2", "NAME": "café"},
        ),
    )


def test_the_keys_are_the_options_of_up_that_describe_a_cluster():
    flags = {option.opts[-1].removeprefix("--") for option in up.params}
    assert {*setup_file.KEYS} == flags - {"count", "detach", "force", "setup", "dir", "output"} | {"nodes"}


def test_a_given_option_overrides_the_file_which_overrides_the_callers_default(read):
    setup = read("nodes = 5\nproduction = true\ngroups = 3\nport-offset = 100")
    spec = setup.spec({"nodes": 3, "production": False, "groups": None}, port_offset=4000, flush_s=0.002)
    assert (spec.nodes, spec.tls, spec.layout.groups, spec.port_offset, spec.flush_s) == (3, False, 3, 100, 0.002)


def test_the_files_in_a_node_command_are_relative_to_the_file(read, tmp_path):
    (tmp_path / "dkv").mkdir()
    (tmp_path / "node.toml").touch()
    command = read('node-command = "bin/wrap dkv serve --config node.toml --config=node.toml"').spec({}).node_command
    config = str(tmp_path / "node.toml")
    assert shlex.split(command) == [
        str(tmp_path / "bin/wrap"),
        "dkv",
        "serve",
        "--config",
        config,
        f"--config={config}",
    ]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("nodes = 3\nflush = 2ms", "line 2"),
        ("round_trip = '1ms'", "'round_trip' is an unknown key: the keys are .*round-trip"),
        ("nodes = '3'", "nodes: expected a whole number"),
        ("nodes = true", "nodes: expected a whole number"),
        ("nodes = 0", "nodes: a cluster has 1 to 99"),
        ("tls = 'no'", "tls: expected true or false"),
        ("round-trip = 1", "round-trip: expected a time"),
        ("cpu = 15", "cpu: expected a share"),
        ("groups = 65", "groups: the number of groups"),
        ("zones = [1]", "zones: expected a text"),
        ("port-offset = 9999", "port-offset: "),
        ("import = 'missing.jsonl'", "import: there is no file"),
        ("services = ['shop']", "services: expected a table"),
        ("[[services.shop]]\ncommand = 'x'", "services.shop: expected a table"),
        ("[services.shop]\nready = '/'", "services.shop.command: expected a text"),
        ("[services.shop]\ncommand = ['a', 'b']", "services.shop.command: expected a text"),
        ("[services.shop]\ncommand = 'flask\xa0run'", "services.shop.command: it has a no-break space"),
        ("[services.n1]\ncommand = 'x'", "services.n1: a service's name"),
        ("[services.all]\ncommand = 'x'", "services.all: a service's name"),
        ("[services.'../x']\ncommand = 'x'", "a service's name"),
        (SHOP + "nodes = 5", "'services.shop.nodes' is an unknown key: .*move it above"),
        (SHOP + "depends_on = []", "'services.shop.depends_on' is an unknown key: the keys are command"),
        (SHOP + "ready = 'healthz'", "services.shop.ready: expected the path"),
        (SHOP + "ready-timeout = 'soon'", "services.shop.ready-timeout: expected a time"),
        (SHOP + "env = ['A=1']", "services.shop.env: expected a table"),
        (SHOP + "env.PORT = '80'", "services.shop.env.PORT: the testbed chooses"),
        (SHOP + "env.DEBUG = true", "services.shop.env.DEBUG: expected a text"),
    ],
)
def test_an_error_names_the_line_or_the_key(read, text, complaint):
    with pytest.raises(UsageError, match=f"testbed.toml: .*{complaint}"):
        read(text)


def test_services_need_dkv_and_a_missing_file_is_named(read, tmp_path):
    with pytest.raises(UsageError, match="are for dkv, not for etcd"):
        read(SHOP).spec({"system": "etcd"})
    with pytest.raises(UsageError, match=r"other\.toml: there is no such file"):
        setup_file.read(tmp_path / "other.toml")


@pytest.mark.parametrize(
    ("name", "is_secret"),
    [("SECRET_KEY", True), ("STRIPE_SECRET_KEY", True), ("DB_PASS", True), ("KEY_PREFIX", False), ("COMPASS", False)],
)
def test_the_value_of_a_variable_with_a_secrets_name_is_masked(read, monkeypatch, name, is_secret):
    monkeypatch.setattr(masking, "_hidden", {})
    read(f'[services.shop]\ncommand = "x"\nenv = {{ {name} = "hunter22" }}')
    assert masking.masked("it is hunter22") == ("it is ***" if is_secret else "it is hunter22")
