"""The variables of ``Client.from_env()`` are set for a testbed's cluster, and never in place of the user's."""

import pytest
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.load.clients.targets import OPEN, Target
from dkv_harness.load.cluster.client_variables import ClientVariables

NODES = ("127.0.0.1:30001", "127.0.0.1:30002")


@pytest.fixture
def secured(tmp_path):
    run_dir = RunDir(tmp_path)
    for path in (run_dir.root_token, run_dir.authority):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return run_dir


def test_client_variables_never_overwrite_existing_ones_and_are_removed_afterwards(secured):
    environ = {"DKV_TOKEN_FILE": "mine"}
    variables = ClientVariables(environ)
    variables.provide(NODES, secured)
    assert environ == {"DKV_NODES": ",".join(NODES), "DKV_TOKEN_FILE": "mine", "DKV_TLS_CA": str(secured.authority)}
    variables.withdraw()
    assert environ == {"DKV_TOKEN_FILE": "mine"}


def test_testbed_credentials_are_not_exported_if_the_user_has_set_the_dkv_nodes_variable(secured):
    environ = {"DKV_NODES": "127.0.0.1:31001"}
    ClientVariables(environ).provide(NODES, secured)
    assert environ == {"DKV_NODES": "127.0.0.1:31001"}


@pytest.mark.parametrize(
    ("named", "is_warned"),
    [("", False), ("localhost:30002", False), ("127.0.0.1:30009,127.0.0.1:30001", False), ("127.0.0.1:31001", True)],
)
def test_the_dkv_nodes_variable_causes_a_warning_only_if_it_names_another_cluster(named, is_warned):
    assert bool(ClientVariables({"DKV_NODES": named}).warning(Target(NODES, OPEN, "--host"))) is is_warned
