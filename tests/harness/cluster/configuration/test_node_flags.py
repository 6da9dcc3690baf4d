"""Which settings of ``--node-command`` win over the testbed's."""

import shlex

import pytest
from dkv_harness.cluster import startup
from dkv_harness.cluster.configuration.node_flags import Home, command_line
from dkv_harness.cluster.configuration.roster import new_roster


def production(command):
    return new_roster(1, 0, tuple(shlex.split(command)), production=True)


def added_flags(command, cwd):
    roster = production(command)
    return set(command_line(roster, "n1", Home("data"), cwd)[len(roster.command) :: 2])


@pytest.mark.parametrize(
    ("command", "left_out"),
    [
        ("dkv serve --state-bytes-max 2GiB", {"--state-bytes-max"}),
        ("dkv serve --on-follower=redirect --plain-http allow", {"--on-follower", "--plain-http"}),
        ("env DKV_SECRET_FILE=mine dkv serve", {"--secret-file"}),
        ("""sh -c 'exec dkv serve --gossip-profile lan "$@"' sh""", {"--gossip-profile"}),
        ("dkv serve --config 'my dkv.toml'", {"--state-bytes-max"}),
        ("env 'DKV_CONFIG=my dkv.toml' dkv serve", {"--state-bytes-max"}),
        ("dkv serve --config missing.toml --config", set()),
        ("dkv serve --rest 127.0.0.1:1 --token-file mine", set()),
    ],
)
def test_the_users_settings_replace_the_testbeds_defaults(tmp_path, command, left_out):
    (tmp_path / "my dkv.toml").write_text('state_bytes_max = "2GiB"\n')
    assert added_flags("dkv serve", tmp_path) - added_flags(command, tmp_path) == left_out


def test_the_up_command_warns_about_user_settings_that_it_overrides():
    roster = production("dkv serve --token-file mine --state-bytes-max 2GiB --log-level debug")
    warnings = startup.passed_over(startup.PreparedCluster(roster, False, None), 0, None)
    assert warnings == ["WARNING: the testbed overrides these settings of --node-command: --token-file"]
