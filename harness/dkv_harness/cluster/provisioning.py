"""Carries out the part of a set-up file that follows the nodes' start: first its import, and then its services."""

from dkv_harness.cluster.access import security, services
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.dkv_command import run_dkv
from dkv_harness.cluster.setup_file import SetupFile

IMPORT_S = 3_600.0
"""The timeout of an import, which is enough for many million keys. The command itself notices a silent cluster."""


def provide(cluster: Cluster, setup: SetupFile) -> list[str]:
    """Import the file's data into a new cluster, and start its services. Return messages. Raises HarnessError."""
    return [*import_data(cluster, setup), *start_services(cluster, setup)]


def note_new(run_dir: RunDir, setup: SetupFile) -> None:
    """Record that a new cluster still lacks its data, so that a start which fails before the import can be repeated."""
    if setup.import_file is not None:
        run_dir.pending_import.touch()


def import_data(cluster: Cluster, setup: SetupFile) -> list[str]:
    """Import the file's data, whether or not the cluster is new."""
    run_dir = cluster.run_dir
    roster = run_dir.load()
    if setup.import_file is None or roster is None:
        return []
    cluster.say(f"importing {setup.import_file.name}")
    run_dkv("import", setup.import_file, *security.flags(run_dir, roster), timeout_s=IMPORT_S)
    run_dir.pending_import.unlink(missing_ok=True)
    return [f"imported {setup.import_file}"]


def start_services(cluster: Cluster, setup: SetupFile) -> list[str]:
    """Start the file's services, and wait until they are ready."""
    if not setup.services:
        return []
    services.define(cluster.run_dir, setup.services)
    return cluster.start_services(setup.service_names)
