"""Reads the file of ``--dkv-setup``, once, in the process that leads the test."""

from argparse import Namespace

from dkv_harness.cluster import setup_file
from dkv_harness.cluster.configuration.spec import DKV
from dkv_harness.cluster.setup_file import SetupFile
from dkv_harness.errors import UsageError


def take(options: Namespace) -> SetupFile:
    """Read the file, and remove its name from ``options``, which Locust sends to its workers. Raises ValueError.

    A file for another system has only a system and a number of nodes, which become the values of their flags.
    """
    name, options.dkv_setup = options.dkv_setup, ""
    if name and options.dkv_run_dir:
        raise ValueError("--dkv-setup starts a cluster, and --dkv-run-dir names one: leave out one of the two")
    try:
        setup = setup_file.read(name or None)
        if name:
            _follow_system(options, setup)
    except UsageError as error:
        raise ValueError(f"--dkv-setup: {error}") from error
    return setup


def _follow_system(options: Namespace, setup: SetupFile) -> None:
    spec = setup.spec({"nodes": options.dkv_nodes, "system": None if options.dkv_system == DKV else options.dkv_system})
    if spec.system == DKV:
        return
    spec.check_fits(spec.system)
    if spec.node_command:
        raise UsageError(f"a load test cannot start {spec.system} with a node-command")
    options.dkv_system = spec.system
    options.dkv_nodes = spec.count
