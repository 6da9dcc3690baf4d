"""Settings: precedence, parsing, and the sentences of refusal."""

import os
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import dkv
from dkv.cli.main import program
from dkv.config import SECONDS_MAX, Config, load
from dkv.errors import StartupError
from dkv.protocol.addresses import Address, loopback_source, parse_address

LEAST = {"id": "n1", "data_dir": "/d"}


def test_a_minimal_configuration_gets_the_defaults() -> None:
    config = load(LEAST, {})
    assert config == Config(id="n1", data_dir=Path("/d"))
    assert str(config.rest) == "127.0.0.1:30000"


def test_settings_take_precedence_in_the_order_flag_environment_file_default(tmp_path: Path) -> None:
    file = tmp_path / "dkv.toml"
    file.write_text('id = "file"\nrest = "127.0.0.1:1"\nraft = "127.0.0.1:2"\non-follower = "forward"\n')
    environ = {"DKV_CONFIG": str(file), "DKV_ID": "env", "DKV_REST": "127.0.0.1:3", "DKV_DATA_DIR": "/e"}
    config = load({"id": "flag", "rest": None, "join": ()}, environ)
    assert (config.id, config.rest.port, config.raft.port) == ("flag", 3, 2)
    assert (config.on_follower, config.data_dir, config.log_level) == ("forward", Path("/e"), "info")


@pytest.fixture(params=["token_file", "tls_ca"])
def shared_setting(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, dict[str, Any]]:
    """A setting that clients read too, and flags with a configuration file in which it names ``nodes``."""
    (tmp_path / "nodes").write_text("a-root-token-of-sufficient-length\n")
    (tmp_path / "dkv.toml").write_text(f'{request.param} = "{tmp_path / "nodes"}"\n')
    tls = {"tls_cert": "/cert", "tls_key": "/key"} if request.param == "tls_ca" else {}
    return request.param, {**LEAST, **tls, "config": tmp_path / "dkv.toml"}


@pytest.mark.parametrize("is_pipe", [False, True])
def test_a_variable_that_clients_read_may_not_contradict_the_configuration_file(
    shared_setting: tuple[str, dict[str, Any]], tmp_path: Path, is_pipe: bool
) -> None:
    name, flags = shared_setting
    clients = tmp_path / "clients"
    os.mkfifo(clients) if is_pipe else clients.write_text("the-token-of-a-service\n")
    environ = {f"DKV_{name.upper()}": str(clients)}
    with pytest.raises(StartupError, match=f"but DKV_{name.upper()} names .*clients.* unset it"):
        load(flags, environ)
    assert getattr(load({**flags, name: "/flag"}, environ), name) == Path("/flag")
    assert getattr(load({**flags, "config": None}, environ), name) == clients
    (tmp_path / "nodes").unlink()
    assert getattr(load(flags, environ), name) == clients


def test_a_variable_that_clients_read_may_name_a_copy_of_the_configured_file(
    shared_setting: tuple[str, dict[str, Any]], tmp_path: Path
) -> None:
    name, flags = shared_setting
    (tmp_path / "copy").write_text("a-root-token-of-sufficient-length\r\n", "utf-16")
    assert getattr(load(flags, {f"DKV_{name.upper()}": str(tmp_path / "copy")}), name) == tmp_path / "copy"


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ({}, "127.0.0.1:9"),
        ({"advertise": "db1"}, "db1:9"),
        ({"advertise": "fd00::1"}, "[fd00::1]:9"),
        ({"advertise": "db1", "advertise_rest": "[fd00::1]"}, "[fd00::1]:9"),
        ({"advertise": "db1", "advertise_rest": "front:443"}, "front:443"),
        ({"advertise_rest": "[fd00::1]:443"}, "[fd00::1]:443"),
        ({"advertise_raft": "db1"}, "127.0.0.1:9"),
    ],
)
def test_the_advertised_rest_address_prefers_the_rest_specific_setting_to_the_general_one(
    settings: dict[str, str], told: str
) -> None:
    assert str(load({**LEAST, **settings}, {}).endpoints["rest"].told(9)) == told


TLS = {"tls_cert": "/c", "tls_key": "/k", "tls_ca": "/a"}


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        ({"rest": "localhost:1", "raft": "[::1]:2", "token_file": "/t"}, None),
        ({"rest": "db1:1", "raft": "db1:2", "token_file": "/t", **TLS}, None),
        ({"rest": "db1:1"}, "may read and change everything: give --token-file"),
        ({"rest": "[::]:1", "advertise_rest": "db1", "anonymous": "allow"}, "may read and change everything"),
        ({"rest": "db1:1", "token_file": "/t", "anonymous": "allow", **TLS}, "leave --anonymous allow out"),
        ({"rest": "db1:1", "token_file": "/t"}, "in the clear"),
        ({"raft": "db1:1", "token_file": "/t"}, "can act as a node"),
        ({"gossip": "db1:1", "token_file": "/t"}, "give --gossip-key"),
        ({"plain_peers": "allow", **TLS}, "without a certificate"),
        ({"advertise_raft": "db1"}, "write --raft 0.0.0.0:50000"),
    ],
)
def test_a_configuration_that_is_exposed_to_the_network_gives_a_warning(
    settings: dict[str, str], warning: str | None
) -> None:
    remarks = load({**LEAST, **settings}, {}).remarks()
    assert [str(warning) in remark for remark in remarks] == ([True] if warning else [])


def test_raft_options_come_from_the_file(tmp_path: Path) -> None:
    file = tmp_path / "dkv.toml"
    file.write_text("[raft_options]\nheartbeat_s = 0.05\n")
    assert load({**LEAST, "config": str(file)}, {}).raft_options.heartbeat_s == 0.05


@pytest.mark.parametrize(
    "value",
    [["127.0.0.1:1", "127.0.0.1:2"], ("127.0.0.1:1,127.0.0.1:2",), "127.0.0.1:1, 127.0.0.1:2,"],
)
def test_the_join_option_accepts_repeated_and_comma_separated_addresses(value: object) -> None:
    assert load({**LEAST, "join": value}, {}).join == (Address("127.0.0.1", 1), Address("127.0.0.1", 2))


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:0", Address("127.0.0.1", 0)),
        ("localhost:80", Address("localhost", 80)),
        ("[::1]:80", Address("::1", 80)),
    ],
)
def test_addresses_parse_and_print(text: str, address: Address) -> None:
    assert parse_address(text) == address
    assert str(address) == text


@pytest.mark.parametrize(
    ("host", "source"),
    [
        ("127.0.0.1", None),
        ("127.0.0.2", ("127.0.0.2", 0)),
        ("127.1.2.3", ("127.1.2.3", 0)),
        ("10.0.0.1", None),
        ("localhost", None),
        ("::1", None),
    ],
)
def test_outgoing_connections_bind_to_the_nodes_address_only_for_a_non_default_loopback_address(
    host: str, source: tuple[str, int] | None
) -> None:
    assert loopback_source(host) == source


@pytest.mark.parametrize(
    ("given", "origins"),
    [
        (None, ()),
        (("https://App.example/",), ("https://app.example",)),
        (("https://app.example:443", "http://localhost:3000"), ("https://app.example", "http://localhost:3000")),
        ("http://[::1]:80, http://b.example:443", ("http://[::1]", "http://b.example:443")),
        ("*", ("*",)),
    ],
)
def test_cors_origins_are_normalised_to_the_form_that_browsers_send(given: object, origins: tuple[str, ...]) -> None:
    config = load({**LEAST, "cors_origin": given}, {})
    assert config.cors_origin == origins
    assert ("every web page" in " ".join(config.remarks())) is ("*" in origins)
    assert load(LEAST, {"DKV_CORS_ORIGIN": ",".join(origins)}).cors_origin == origins


def test_the_advertised_host_name_is_added_to_a_configured_list_of_allowed_hosts() -> None:
    assert load({**LEAST, "advertise_rest": "N1.example:7400"}, {}).host_names == ()
    config = load({**LEAST, "advertise_rest": "N1.example:7400"}, {"DKV_ALLOWED_HOSTS": "LocalHost, dkv.example."})
    assert config.host_names == ("localhost", "dkv.example", "n1.example")


@pytest.mark.parametrize(
    ("flags", "is_limited"),
    [
        ({}, True),
        ({"rest": "[::1]:7400"}, True),
        ({"token_file": "token", "anonymous": "allow"}, True),
        ({"token_file": "token"}, False),
        ({"on_follower": "forward"}, False),
        ({"trusted_proxies": "127.0.0.1"}, False),
        ({"rest": "192.0.2.1:7400"}, False),
    ],
)
def test_an_unauthenticated_node_on_loopback_accepts_only_its_own_host_names_by_default(
    flags: dict[str, str], is_limited: bool
) -> None:
    config = load({**LEAST, "advertise_rest": "N1.example:7400", **flags}, {})
    names = ("localhost", "box.example", "box", "box.local", "n1.example")
    assert config.default_host_names("Box.example") == (names if is_limited else ())


@pytest.mark.parametrize(
    ("flags", "plain_http"),
    [
        ({}, "refuse"),
        ({"plain_http": "allow"}, "allow"),
        ({"token_file": None}, "allow"),
        ({"anonymous": "allow"}, "allow"),
        ({"plain_peers": "allow"}, "allow"),
        ({"on_follower": "forward"}, "allow"),
        ({"trusted_proxies": "127.0.0.1"}, "allow"),
        ({"on_follower": "forward", "plain_http": "refuse"}, "refuse"),
        ({"tls_cert": None, "tls_key": None, "tls_ca": None}, "allow"),
    ],
)
def test_a_node_with_tls_and_tokens_refuses_plain_http_unless_migrating_or_behind_a_proxy(flags, plain_http) -> None:
    secured = {"tls_cert": "n1.pem", "tls_key": "n1-key.pem", "tls_ca": "ca.pem", "token_file": "token"}
    assert load({**LEAST, **secured, **flags}, {}).plain_http == plain_http


OPEN_PORTS = {**LEAST, "token_file": "token", "advertise": "db1", "raft": "0.0.0.0:2", "gossip": "0.0.0.0:3"}


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({}, "--raft 0.0.0.0:2 needs --secret-file or TLS, and --gossip 0.0.0.0:3 needs --gossip-key"),
        ({"raft": "[::]:2", "gossip": "192.0.2.1:3"}, "token: --raft [::]:2 needs --secret-file or TLS. "),
        ({"tls_cert": "c", "tls_key": "k", "tls_ca": "a"}, "token: --gossip 0.0.0.0:3 needs --gossip-key. "),
        ({"tls_cert": "c", "tls_key": "k", "tls_ca": "a", "plain_peers": "allow"}, "or --plain-peers refuse, and"),
    ],
)
def test_a_cluster_requiring_tokens_cannot_be_founded_with_a_peer_port_open_on_all_interfaces(flags, message) -> None:
    with pytest.raises(StartupError) as refused:
        load({**OPEN_PORTS, **flags}, {}).validate_founding()
    assert message in str(refused.value)


@pytest.mark.parametrize(
    "flags", [{"token_file": None}, {"anonymous": "allow"}, {"raft": "192.0.2.1:2", "gossip": "192.0.2.1:3"}]
)
def test_a_cluster_can_be_founded_if_tokens_are_optional_or_peer_ports_use_specific_addresses(flags) -> None:
    load({**OPEN_PORTS, **flags}, {}).validate_founding()


@pytest.mark.parametrize(("folder", "shown"), [("/données", "/données"), ("/donn\udce9es", r"/donn\udce9es")])
def test_the_settings_show_a_directory_whose_name_is_not_utf_8(folder: str, shown: str) -> None:
    assert load({**LEAST, "data_dir": folder}, {}).effective()["data_dir"] == shown


def test_the_fault_injection_port_is_off_unless_configured() -> None:
    assert load(LEAST, {}).fault_port is None
    assert load(LEAST, {}).effective()["fault_port"] is None
    assert load({**LEAST, "fault_port": "0"}, {}).effective()["fault_port"] == 0


@pytest.mark.parametrize("text", ["", "host", ":80", "host:", "host:http", "host:70000", "host:-1", "host:²", "::1:80"])
def test_bad_addresses_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="HOST:PORT"):
        parse_address(text)


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"id": None}, "--id is needed"),
        ({"data_dir": None}, "--data-dir is needed"),
        ({"id": "n 1"}, "a node's name"),
        ({"id": "n" * 65}, "a node's name"),
        ({"id": "n.1"}, "a node's name"),
        ({"rest": "0.0.0.0:1"}, "needs a specific address to advertise"),
        ({"rest": "127.0.0.1:7", "raft": "127.0.0.1:7"}, "each needs a port of its own"),
        ({"gossip": "127.0.0.1:7", "raft": "127.0.0.1:7"}, "--gossip and --raft are both"),
        ({"gossip_rpc": "127.0.0.1:40000"}, "--gossip and --gossip-rpc are both"),
        ({"gossip": "0.0.0.0:1"}, "needs a specific address to advertise"),
        ({"raft": "[0::0]:1"}, "add --advertise HOST, or --advertise-raft"),
        ({"gossip_rpc": "0.0.0.0:1"}, "a wildcard address is not allowed"),
        ({"advertise": "::"}, "must name one host"),
        ({"advertise": "db1:7400"}, "expected a host alone"),
        ({"advertise": "$(POD_IP)"}, "neither a host name nor an IP address"),
        ({"advertise_rest": "7400"}, "neither a host name nor an IP address"),
        ({"advertise_rest": "http://db1:7400"}, "expected HOST:PORT"),
        ({"advertise": "fd00::1", "raft": "0.0.0.0:1"}, "listens for IPv4 only"),
        ({"advertise": "db1", "raft": "0.0.0.0:30000"}, "--rest and --raft are both"),
        ({"advertise_rest": "db1:1", "advertise_raft": "db1:1"}, "--advertise-rest and --advertise-raft are both"),
        ({"advertise": "db1", "rest": "0.0.0.0:1"}, "Give --token-file .* or --anonymous allow"),
        ({"probes": "token"}, "--probes token requires --token-file"),
        ({"initial_members": "n1,n2"}, "requires --join as well"),
        ({"initial_members": "n1"}, "two nodes or more"),
        ({"initial_members": "n1,n1"}, "each once"),
        ({"initial_members": "db1:1,db2:1"}, "a node's name"),
        ({"gossip_profile": "moon"}, "--gossip-profile 'moon': expected one of"),
        ({"gossip_label": "x" * 256}, "at most 255"),
        ({"gossip_key": "/nowhere/key"}, "--gossip-key /nowhere/key: No such file"),
        ({"gossip_rpc_auth": "/nowhere/token", "gossip_rpc": "127.0.0.1:0"}, "No such file"),
        ({"join": ["127.0.0.1:0"]}, "--join '127.0.0.1:0': expected the gossip address"),
        ({"rest": "30001"}, "--rest '30001': expected HOST:PORT"),
        ({"rest": "127.0.0.1:" + "9" * 5000}, "expected HOST:PORT"),
        ({"rest": "a" * 100 + ":1"}, "not a host name"),
        ({"data_dir": "/dev/null"}, "--data-dir /dev/null: this is not a directory"),
        ({"data_dir": "a\0b"}, "expected a path"),
        ({"gossip_label": "\udcfc"}, "not UTF-8"),
        ({"on_follower": "proxy"}, "redirect, forward"),
        ({"value_bytes_max": "1000"}, "a number of bytes from 1048576 to 2088960"),
        ({"value_bytes_max": "2M"}, "--value-bytes-max '2M': expected a number of bytes"),
        ({"cors_origin": ["https://app.example/page"]}, "--cors-origin 'https://app.example/page' is not an origin"),
        ({"cors_origin": ["app.example"]}, "is not an origin"),
        ({"cors_origin": ["null"]}, "is not an origin"),
        ({"allowed_hosts": ["dkv.example:443"]}, "--allowed-hosts 'dkv.example:443' is not a host name"),
        ({"trusted_proxies": ["lb.example"]}, "--trusted-proxies 'lb.example' is neither an IP address nor a network"),
        ({"allowed_hosts": ["*.example"]}, "without a scheme, a port or a wildcard"),
        ({"log_level": "loud"}, "debug, info"),
        ({"fault_port": "0.0.0.0:7"}, "--fault-port '0.0.0.0:7': expected a port number without a host"),
        ({"fault_port": "70000"}, "--fault-port"),
        ({"secret_file": "/nowhere/secret"}, "No such file"),
        ({"config": "/nowhere/dkv.toml"}, "No such file"),
        ({"config": "/dev/zero"}, "--config /dev/zero: it has over 16 MiB"),
        ({"secret_file": "/dev/zero"}, "--secret-file /dev/zero: it has over 16 MiB"),
    ],
)
def test_an_invalid_setting_is_refused_with_advice_on_how_to_correct_it(
    settings: dict[str, object], sentence: str
) -> None:
    with pytest.raises(StartupError, match=sentence):
        load({**LEAST, **settings}, {})


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("id = ", "is not TOML"),
        ('port = "1"', "unknown setting 'port'; known: advertise, advertise_gossip"),
        ("id = \u201cn1\u201d", r"Line 1 has U\+201C: only plain spaces and straight quotes"),
        ('id = "n1"\nrest\u00a0= "127.0.0.1:1"', r"Line 2 has U\+00A0"),
        ("join = 5", "dkv.toml: join '5': expected HOST:PORT"),
        ("gossip_key = 5", "dkv.toml: gossip_key 5: expected a path"),
        ("raft_options = 5", "dkv.toml: raft_options 5: these settings can be given only as a table"),
        ("[raft_options]\nheartbeat_s = 9.0", r"three times heartbeat_s \(9\) must be less"),
        ("[raft_options]\nspeed = 9.0", "speed"),
        ("[autopilot]\nspeed = 9.0", "speed"),
        pytest.param("replicas = " + "9" * 5000, "thousands of digits", id="a long decimal number"),
        pytest.param("join = [0x" + "f" * 5000 + "]", "thousands of digits", id="a long hexadecimal number"),
        ("[autopilot]\nremove_failed_after_s = 0.0", "must be more than 0"),
    ],
)
def test_an_invalid_config_file_is_refused_with_an_explanation(tmp_path: Path, text: str, sentence: str) -> None:
    (tmp_path / "dkv.toml").write_text(text)
    with pytest.raises(StartupError, match=sentence):
        load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {})


CLEAN = 'id = "n1"\ngossip_label = "grün"\njoin = ["127.0.0.1:1"]\n[raft_options]\nheartbeat_s = 0.05\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_a_config_file_is_read_in_common_encodings_and_line_endings(
    tmp_path: Path, encoding: str, line_end: str
) -> None:
    (tmp_path / "dkv.toml").write_bytes(CLEAN.replace("\n", line_end).encode(encoding))
    config = load({"data_dir": "/d", "config": str(tmp_path / "dkv.toml")}, {})
    assert (config.id, config.gossip_label, config.join) == ("n1", "grün", (Address("127.0.0.1", 1),))
    assert config.raft_options.heartbeat_s == 0.05


def test_a_cp1252_config_file_is_refused_with_the_offending_line_number(tmp_path: Path) -> None:
    (tmp_path / "dkv.toml").write_bytes(CLEAN.encode("cp1252"))
    with pytest.raises(StartupError, match=r"dkv\.toml: line 2 is neither UTF-8 nor UTF-16.*Save the file as UTF-8"):
        load({"data_dir": "/d", "config": str(tmp_path / "dkv.toml")}, {})


def test_a_trailing_carriage_return_in_an_environment_variable_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "dkv.toml").write_text('on_follower = "forward"')
    told = {"ID": "n1", "DATA_DIR": "/d", "REST": "127.0.0.1:1", "JOIN": "127.0.0.1:2", "CONFIG": tmp_path / "dkv.toml"}
    told |= {"FAULT_PORT": "3", "LOG_LEVEL": "debug", "GOSSIP_PROFILE": "wan"}
    config = load({}, {f"DKV_{name}": f"{value}\r" for name, value in told.items()})
    assert config == load({}, {f"DKV_{name}": f"{value}" for name, value in told.items()})
    with pytest.raises(StartupError, match="DKV_REST '1': expected HOST:PORT"):
        load(LEAST, {"DKV_REST": "1"})


def test_an_existing_data_directory_whose_name_ends_in_a_carriage_return_is_used(tmp_path: Path) -> None:
    (tmp_path / "data\r").mkdir()
    assert load({**LEAST, "data_dir": f"{tmp_path}/data\r"}, {}).data_dir == tmp_path / "data\r"


@pytest.mark.parametrize(
    "setting",
    [
        f"{name} = {value}"
        for name in ("raft_options.read_patience_s", "raft_options.keep_entries", "autopilot.stabilization_s")
        for value in ("nan", "inf", "-inf", "-1", "true", "1e400", '"1e400"', '"0,5"', '""', "[1]", f"1{'0' * 400}")
    ]
    + ["raft_options.keep_entries = 0.5", "autopilot.remove_failed_after_s = nan"],
)
def test_an_out_of_range_number_is_refused_with_the_settings_name(tmp_path: Path, setting: str) -> None:
    (tmp_path / "dkv.toml").write_text(setting)
    table, name = setting.partition(" ")[0].split(".")
    with pytest.raises(StartupError, match=rf"dkv\.toml: \[{table}\] {name} = .*: expected a .*number from 0"):
        load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {})


def test_numeric_settings_accept_strings_and_integer_settings_accept_floats(tmp_path: Path) -> None:
    (tmp_path / "dkv.toml").write_text(
        '[raft_options]\nheartbeat_s = "0.05"\nkeep_entries = "1000"\nkeep_bytes = 2e6\n'
    )
    options = load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {}).raft_options
    assert (options.heartbeat_s, options.keep_entries, options.keep_bytes) == (0.05, 1000, 2_000_000)


def test_the_delay_before_removing_a_failed_node_can_be_set_to_infinity(tmp_path: Path) -> None:
    (tmp_path / "dkv.toml").write_text("[autopilot]\nremove_failed_after_s = inf\n")
    config = load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {})
    assert config.autopilot.remove_failed_after_s == SECONDS_MAX


@pytest.mark.parametrize(("given", "append_bytes"), [(0, 1), (256, 256), (2**22, 2**22), (2**30, 5 * 2**20)])
def test_the_configured_append_size_is_capped_at_the_size_that_fits_into_a_frame(
    tmp_path: Path, given: int, append_bytes: int
) -> None:
    (tmp_path / "dkv.toml").write_text(f"[raft_options]\nappend_bytes = {given}\nwindow_bytes = {given}\n")
    options = load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {}).raft_options
    assert (options.append_bytes, options.window_bytes) == (append_bytes, max(given, append_bytes))


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--rests x", "No such option"),
        ("--rest", "requires an argument"),
        ("more", "unexpected extra argument"),
        ("", "--id is needed"),
        ("--id n1 --data-dir /d --config /nowhere", "--config /nowhere: No such file"),
    ],
)
def test_an_invalid_serve_command_line_exits_with_2_and_a_one_line_message(words: str, said: str) -> None:
    done = CliRunner().invoke(program, ["serve", *words.split()], env={"DKV_ID": None, "DKV_CONFIG": None})
    assert (done.exit_code, done.output.count("\n")) == (2, 1), done.output
    assert done.output.startswith("dkv: ")
    assert said in done.output


def test_the_version_flag_prints_the_build_version(tmp_path: Path) -> None:
    done = CliRunner().invoke(program, ["--version"])
    assert done.output == f"dkv, version {dkv.BUILD}\n"
    assert dkv.__version__ != "0.1.0", "which is the released one"


def test_the_secret_is_read_and_never_shown(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("correct horse battery staple\n")
    config = load({**LEAST, "secret_file": str(tmp_path / "secret")}, {})
    assert config.secret == b"correct horse battery staple"
    assert config.effective()["secret"] == "***"
    assert "horse" not in repr(config) + repr(config.effective())


def test_a_byte_order_mark_in_the_secret_file_is_kept_and_causes_a_warning(tmp_path: Path) -> None:
    """A cluster whose nodes all have that file goes on."""
    (tmp_path / "secret").write_text("correct horse battery staple\r\n", "utf-8-sig")
    config = load({**LEAST, "secret_file": str(tmp_path / "secret"), "gossip_label": "a "}, {})
    assert config.secret == b"\xef\xbb\xbfcorrect horse battery staple"
    marked, spaced = config.remarks()
    assert "begins with a byte order mark" in marked
    assert "--gossip-label 'a '" in spaced
    assert load(LEAST, {}).remarks() == []


def test_a_short_secret_is_refused(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("123\n")
    with pytest.raises(StartupError, match="at least 16 bytes"):
        load({**LEAST, "secret_file": str(tmp_path / "secret")}, {})


KEYS = ["MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA=="]


@pytest.mark.parametrize("text", ["\n".join(KEYS), f" {KEYS[0]} \n\n{KEYS[1]}\n", f'["{KEYS[0]}", "{KEYS[1]}"]'])
def test_gossip_keys_are_read_and_never_shown(tmp_path: Path, text: str) -> None:
    (tmp_path / "keys").write_text(text)
    config = load({**LEAST, "gossip_key": str(tmp_path / "keys")}, {})
    assert config.gossip_keyring is not None
    assert config.gossip_keyring.keys == (b"0123456789abcdef", b"fedcba9876543210")
    assert config.effective()["gossip_key"] == "***"
    (tmp_path / "keys").write_text(text, "utf-16")
    assert load({**LEAST, "gossip_key": str(tmp_path / "keys")}, {}).gossip_keyring == config.gossip_keyring
    assert not [key for key in (*KEYS, "0123456789abcdef") if key in repr(config) + repr(config.effective())]


@pytest.mark.parametrize("text", ["", "hello", "MDEy", "[1]", "[", "\x00\xff"])
def test_a_gossip_key_file_without_valid_keys_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "keys").write_text(text)
    with pytest.raises(StartupError, match=r"--gossip-key .*keys: .*serf keygen"):
        load({**LEAST, "gossip_key": str(tmp_path / "keys")}, {})


def test_the_gossip_rpc_token_is_read_and_never_shown(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("sesame\n")
    settings = {**LEAST, "gossip_rpc": "127.0.0.1:0", "gossip_rpc_auth": str(tmp_path / "token")}
    config = load(settings, {})
    assert config.gossip_rpc_token == "sesame"
    (tmp_path / "token").write_bytes("sesame\r\n".encode("utf-8-sig"))
    assert load(settings, {}).gossip_rpc_token == "sesame"
    assert "sesame" not in repr(config) + repr(config.effective())
    with pytest.raises(StartupError, match="for --gossip-rpc"):
        load({**settings, "gossip_rpc": None}, {})
    (tmp_path / "token").write_text("\n")
    with pytest.raises(StartupError, match="is empty"):
        load(settings, {})


def test_stabilization_time_follows_the_gossip_profile_unless_configured(tmp_path: Path) -> None:
    assert [load({**LEAST, "gossip_profile": name}, {}).stabilization_s for name in ("local", "lan", "wan")] == [
        0.3,
        2.0,
        10.0,
    ]
    (tmp_path / "dkv.toml").write_text("[autopilot]\nstabilization_s = 7.0\nremove_failed_after_s = 60.0\n")
    config = load({**LEAST, "config": str(tmp_path / "dkv.toml"), "gossip_profile": "wan"}, {})
    assert config.stabilization_s == 7.0
    assert config.effective()["autopilot"] == {
        "stabilization_s": 7.0,
        "remove_failed_after_s": 60.0,
        "remove_surplus_after_s": 60.0,
        "replace_failed_after_s": 300.0,
    }


def test_the_config_flag_takes_precedence_over_the_dkv_config_variable(tmp_path: Path) -> None:
    for name in ("flag", "variable"):
        (tmp_path / name).write_text(f'zone = "{name}"')
    environ = {"DKV_CONFIG": str(tmp_path / "variable")}
    assert load({**LEAST, "config": str(tmp_path / "flag")}, environ).zone == "flag"
    assert load(LEAST, environ).zone == "variable"


@pytest.mark.parametrize("text", ["", " "])
@pytest.mark.parametrize(
    "name", ["data_dir", "secret_file", "gossip_key", "gossip_rpc_auth", "token_file", "tls_cert", "tls_key", "tls_ca"]
)
def test_an_empty_path_in_the_file_is_refused(name: str, text: str, tmp_path: Path) -> None:
    (file := tmp_path / "dkv.toml").write_text(f'{name} = "{text}"')
    with pytest.raises(StartupError, match=f"{name} '{text}': the path is empty"):
        load({**LEAST, name: None, "config": file}, {})


def test_an_empty_flag_or_variable_is_treated_as_unset() -> None:
    assert load({**LEAST, "token_file": ""}, {"DKV_TLS_CA": ""}) == load(LEAST, {})


def test_a_whitespace_only_data_dir_means_the_working_directory() -> None:
    """A node that was started so has its data there."""
    here = load({**LEAST, "data_dir": "."}, {})
    assert load({**LEAST, "data_dir": " "}, {}) == here
    assert load({**LEAST, "data_dir": None}, {"DKV_DATA_DIR": "\r"}) == here


def test_only_duration_settings_accept_a_time_unit_suffix() -> None:
    config = load({**LEAST, "shutdown_delay": "500ms", "integrity": {"scrub_interval_s": "2h"}}, {})
    assert (config.shutdown_delay, config.integrity.scrub_interval_s) == (0.5, 7200)
    for wrong in ({"shutdown_delay": "11m"}, {"integrity": {"scrub_bytes_per_s": "11m"}}, {"connections_max": "11m"}):
        with pytest.raises(StartupError, match="'11m': expected"):
            load({**LEAST, **wrong}, {})


@pytest.mark.parametrize("name", ["id", "rest", "join", "gossip_label", "zone", "groups", "log_level", "autopilot"])
def test_an_error_about_a_long_value_shows_only_its_beginning(name: str) -> None:
    with pytest.raises(StartupError, match=r"'a\\nb{62}'…"):
        load({**LEAST, name: "a\n" + "b" * 5000}, {})


@pytest.mark.parametrize("size_bytes", [0, 40_000, 4 * 2**20])
def test_a_journal_of_an_unusable_size_is_refused(tmp_path: Path, size_bytes: int) -> None:
    (tmp_path / "dkv.toml").write_text(f"[raft_options]\njournal_bytes = {size_bytes}\n")
    with pytest.raises(StartupError, match="journal_bytes must be a multiple of 32768, from 32768 to 2097152"):
        load({**LEAST, "config": str(tmp_path / "dkv.toml")}, {})
