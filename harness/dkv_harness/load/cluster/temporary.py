"""A temporary cluster that a load test starts if the user has not specified one.

The cluster is deleted when this process exits, for whatever reason.
"""

import random
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from dkv_harness.cluster import startup
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.operator import GRACE_S
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients.targets import OPEN, NoCluster, Target
from dkv_harness.survey.status import NO_VOTE
from dkv_harness.survey.survey import Survey

PORT_OFFSET = 4_000
"""The first port offset that is tried, so that the default ports stay free for ``dkv-harness up``."""


class Temporary:
    """A temporary cluster, with fault injection enabled for the testbed's commands. Raises NoCluster if it fails."""

    def __init__(self, count: int) -> None:
        self._run_dir = run_dir = RunDir(Path(tempfile.mkdtemp(prefix="dkv-")))
        self._supervisor: subprocess.Popen[bytes] | None = None
        try:
            startup.check_room(count)
            plan = startup.prepare(run_dir, ClusterSpec(nodes=count, port_offset=PORT_OFFSET))
            self._supervisor = startup.launch(run_dir, plan.held, attached=True, is_temporary=True)
            cluster = Cluster(run_dir, random.Random(), lambda _: None)
            startup.wait_serving(cluster, self._supervisor, time.time())  # It may give up on the votes.
            cluster.wait(all_vote, startup.VOTERS_S, "the votes of all nodes")
        except BaseException as error:
            self.stop()
            if isinstance(error, HarnessError):
                raise NoCluster(f"the temporary cluster did not start: {error}") from error
            raise
        addresses = tuple(node.rest for node in plan.roster.nodes)
        self.target = Target(addresses, OPEN, f"a temporary cluster in {run_dir.path}", run_dir, follows_members=True)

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
