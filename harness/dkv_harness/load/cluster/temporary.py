"""A temporary cluster that a load test starts from a set-up file, or if the user has not specified one.

The cluster is deleted when this process exits, for whatever reason.
"""

import random
import shutil
import subprocess
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from dkv_harness.cluster import provisioning, startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.operator import GRACE_S
from dkv_harness.cluster.setup_file import NO_FILE, SetupFile
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients.targets import NoCluster, find_target
from dkv_harness.load.options.flags import NODES
from dkv_harness.survey.status import NO_VOTE
from dkv_harness.survey.survey import Survey

PORT_OFFSET = 4_000
"""The first port offset that is tried, so that the default ports stay free for ``dkv-harness up``."""


class Temporary:
    """A temporary cluster, with fault injection enabled for the testbed's commands. Raises NoCluster if it fails."""

    def __init__(self, count: int | None, setup: SetupFile = NO_FILE) -> None:
        self._run_dir = run_dir = RunDir(Path(tempfile.mkdtemp(prefix="dkv-")))
        self._supervisor: subprocess.Popen[bytes] | None = None
        try:
            spec = setup.spec({"nodes": count}, nodes=NODES, port_offset=PORT_OFFSET)
            startup.check_room(spec.count)
            plan = startup.prepare(run_dir, spec)
            self._supervisor = startup.launch(run_dir, plan.held, attached=True, is_temporary=True)
            cluster = Cluster(run_dir, random.Random(), lambda _: None)
            startup.wait_serving(cluster, self._supervisor, time.time())  # It may give up on the votes.
            cluster.wait(all_vote, startup.VOTERS_S, "the votes of all nodes")
            provisioning.provide(cluster, setup)
            target = find_target(None, str(run_dir.path), {})
        except BaseException as error:
            self.stop()
            if isinstance(error, HarnessError):
                raise NoCluster(f"the temporary cluster did not start: {error}") from error
            raise
        self.target = replace(target, source=f"a temporary cluster in {run_dir.path}")

    def stop(self) -> None:
        """End the nodes and delete their data."""
        supervisor, self._supervisor = self._supervisor, None
        if supervisor is not None:
            startup.give_up(supervisor, GRACE_S)
        shutil.rmtree(self._run_dir.path, ignore_errors=True)


def all_vote(survey: Survey) -> bool:
    """Whether every node is a voter, both in the leader's view and in its own.

    The leader counts a new voter before that node learns of its promotion.
    """
    voters = set(survey.voters) - {name for name, trouble in survey.troubles if trouble.code == NO_VOTE}
    return all(member.status and member.name in voters for member in survey.members)
