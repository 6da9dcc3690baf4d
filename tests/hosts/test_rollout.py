"""A rollout of the Kubernetes example never takes the majority, and the pods still start from nothing."""

import json
import os
import shutil
import subprocess
import threading
from http.server import HTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.controller import BAD, Api, Cluster
from tests.hosts.examples import DEPLOY, NAMESPACE, spec

needs_kubectl = pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")


def example(**changes: Any) -> Cluster:
    cluster = Cluster(spec("StatefulSet") | changes, spec("PodDisruptionBudget"))
    cluster.settle()
    return cluster


def faults(**changes: Any) -> set[str]:
    if len(example(**changes).ready()) < 3:
        return {"never starts"}
    found = set()
    for down in range(3):
        cluster = example(**changes)
        cluster.pods[down].runs, cluster.dead_machines, cluster.template = False, {down}, "new"
        cluster.settle()
        if cluster.fewest < 2:
            found.add(f"loses the majority while dkv-{down} is down")
    return found


def test_the_example_rollout_policy_keeps_a_majority_while_other_policies_fail() -> None:
    assert faults() == set()
    assert faults(podManagementPolicy="OrderedReady") == {"never starts"}
    assert faults(updateStrategy={}) == {f"loses the majority while dkv-{down} is down" for down in (0, 1)}


def test_the_pod_disruption_budget_selects_the_pods_of_the_stateful_set() -> None:
    labels = spec("StatefulSet")["template"]["metadata"]["labels"]
    assert spec("PodDisruptionBudget")["selector"]["matchLabels"] == labels


def roll_out(cluster: Cluster, directory: Path, rounds: int) -> int:
    """The script with the real ``kubectl``, which knows only the model's server, and a clock that ``sleep`` moves.

    The model runs no containers, so ``kubectl exec`` becomes a request for what the command would print.
    """
    kubectl = f'[ "$3" != exec ] || set -- get --raw /tolerance; exec "{shutil.which("kubectl")}" "$@"'
    (directory / "now").write_text("0\n")
    for name, body in {"date": "cat ~/now", "sleep": "echo $(($(date) + $1)) > ~/now", "kubectl": kubectl}.items():
        (directory / name).write_text(f"#!/bin/sh\n{body}\n")
        (directory / name).chmod(0o755)
    with HTTPServer(("127.0.0.1", 0), Api) as server:
        server.cluster = cluster
        config = {
            "clusters": [{"name": "model", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "model", "context": {"cluster": "model"}}],
            "current-context": "model",
        }
        (directory / "config").write_text(json.dumps(config))
        variables = {"PATH": f"{directory}:{os.environ['PATH']}", "HOME": directory, "KUBECONFIG": directory / "config"}
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            command = [DEPLOY / "roll-out.sh", NAMESPACE, str(3 * rounds)]
            return subprocess.run(command, env=variables, timeout=240).returncode
        finally:
            server.shutdown()


@pytest.mark.slow
@needs_kubectl
def test_the_rollout_script_replaces_a_broken_pod_first_and_then_the_others_one_by_one(tmp_path: Path) -> None:
    cluster = example()
    cluster.pods[0].runs, cluster.template = False, "new"
    assert roll_out(cluster, tmp_path, 20) == 0
    assert (cluster.deleted, cluster.fewest, len(cluster.ready())) == ([0, 2, 1], 2, 3)


@pytest.mark.slow
@needs_kubectl
@pytest.mark.parametrize(("template", "dead", "deleted"), [("new", {0}, [0]), (BAD, set(), [2])])
def test_the_script_stops_at_a_pod_that_stays_down(
    tmp_path: Path, template: str, dead: set[int], deleted: list[int]
) -> None:
    cluster = example()
    cluster.template, cluster.dead_machines = template, dead
    for number in dead:
        cluster.pods[number].runs = False
    assert roll_out(cluster, tmp_path, 6) == 1
    assert (cluster.deleted, len(cluster.ready())) == (deleted, 2)


@needs_kubectl
def test_the_rollout_script_evicts_nothing_without_a_pod_disruption_budget(tmp_path: Path) -> None:
    cluster = example()
    cluster.template, cluster.budget = "new", None
    assert (roll_out(cluster, tmp_path, 6), cluster.deleted) == (1, [])


@needs_kubectl
@pytest.mark.parametrize(("voters", "behind"), [(5, []), (3, ["dkv-0"])], ids=["voters without pods", "a voter behind"])
def test_the_rollout_script_evicts_no_pod_if_the_cluster_cannot_afford_to_lose_a_voter(
    tmp_path: Path, voters: int, behind: list[str]
) -> None:
    cluster = example()
    cluster.template = "new"
    cluster.voters = voters
    cluster.falling_behind = behind
    assert (roll_out(cluster, tmp_path, 3), cluster.deleted) == (1, [])


@needs_kubectl
def test_the_rollout_script_does_not_evict_a_lagging_voter_needed_for_the_majority(tmp_path: Path) -> None:
    cluster = example()
    cluster.template = "new"
    cluster.voters = 5
    cluster.falling_behind = ["dkv-2"]
    assert (roll_out(cluster, tmp_path, 3), cluster.deleted) == (1, [])


@pytest.mark.slow
@needs_kubectl
@pytest.mark.parametrize(("cut", "old"), [((0, 1), 2), ((1, 2), 1), ((1, 2), 0)])
def test_the_script_evicts_nothing_while_a_link_is_cut(tmp_path: Path, cut: tuple[int, int], old: int) -> None:
    cluster = example()
    cluster.pods[old].revision = "older"
    cluster.cut = {f"dkv-{number}" for number in cut}
    assert (roll_out(cluster, tmp_path, 2), cluster.deleted) == (1, [])


@pytest.mark.slow
@needs_kubectl
@pytest.mark.parametrize(("old", "deleted"), [(0, [0]), (1, [])])
def test_the_rollout_script_evicts_no_healthy_pod_while_another_pod_is_unresponsive(
    tmp_path: Path, old: int, deleted: list[int]
) -> None:
    cluster = example()
    cluster.pods[old].revision = "older"
    cluster.silent = {"dkv-0"}
    roll_out(cluster, tmp_path, 1)
    assert cluster.deleted == deleted
