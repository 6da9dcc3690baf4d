"""A model of what Kubernetes does to the example's pods, and an API server that shows the model to ``kubectl``.

The rules are those of the StatefulSet controller (``stateful_set_control.go``, without the feature gate
MaxUnavailableStatefulSet) and of the eviction API (``eviction.go``).
"""

import json
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from typing import Any

from dkv.cli.tolerance import tolerance

BAD = "a revision that crashes"


@dataclass
class Pod:
    revision: str
    runs: bool = True
    is_deleted: bool = False


class Cluster:
    """``step`` is one pass of the controller. ``fewest``: the fewest nodes that ran after any deletion."""

    def __init__(self, statefulset: Any, budget: Any) -> None:
        self.replicas, self.budget = statefulset["replicas"], budget
        self.is_ordered = statefulset.get("podManagementPolicy", "OrderedReady") == "OrderedReady"
        self.rolls = statefulset.get("updateStrategy", {}).get("type", "RollingUpdate") == "RollingUpdate"
        self.pods: dict[int, Pod] = {}
        self.dead_machines: set[int] = set()
        self.template = self.observed = "old"
        self.fewest = self.voters = self.replicas
        self.falling_behind: list[str] = []
        self.cut: set[str] = set()
        self.silent: set[str] = set()
        self.deleted: list[int] = []

    def running(self) -> list[int]:
        return [number for number, pod in self.pods.items() if pod.runs and not pod.is_deleted]

    def ready(self) -> list[int]:
        """``/readyz`` takes a majority."""
        return self.running() if 2 * len(self.running()) > self.voters else []

    def tolerance(self) -> str:
        """The last line of ``dkv nodes``."""
        names = [f"dkv-{number}" for number in range(self.voters)]
        reached = {f"dkv-{number}" for number in self.running()} - self._cut_from("dkv-2")
        members = [{"id": name, "reachable": name in reached} for name in names]
        reports = [{"id": name, "links_down": self._cut_from(name)} for name in reached - self.silent]
        home = {"id": 1, "replicas": names, "falling_behind": self.falling_behind}
        return tolerance({"node": "dkv-2", "members": members, "voters": names}, {"groups": [home], "nodes": reports})

    def _cut_from(self, name: str) -> set[str]:
        return self.cut - {name} if name in self.cut else set()

    def step(self) -> None:
        self.observed = self.template
        for number in range(self.replicas):
            if number not in self.pods:
                self.pods[number] = Pod(self.template, self.template != BAD and number not in self.dead_machines)
            elif self.pods[number].is_deleted:
                del self.pods[number]
            if self.is_ordered and number not in self.ready():
                return
        for number in reversed(range(self.replicas)) if self.rolls else ():
            if number in self.pods and self.pods[number].revision != self.template:
                self.delete(number)  # Neither the budget nor a lower pod is looked at.
            if number not in self.ready():
                return

    def settle(self) -> None:
        for _ in range(10 * self.replicas):
            self.step()

    def delete(self, number: int) -> None:
        self.pods[number].is_deleted = True
        self.deleted.append(number)
        self.fewest = min(self.fewest, len(self.running()))

    def evict(self, number: int) -> bool:
        if is_allowed := len(set(self.ready()) - {number}) >= self.replicas - self.budget["maxUnavailable"]:
            self.delete(number)
        return is_allowed


_KINDS = {"/api/v1": "Pod", "/apis/apps/v1": "StatefulSet", "/apis/policy/v1": "PodDisruptionBudget"}


class Api(BaseHTTPRequestHandler):
    """For a server with the attribute ``cluster``. The controller makes one pass after each listing of the pods."""

    def do_GET(self) -> None:
        cluster, path = self.server.cluster, self.path.partition("?")[0]
        if path == "/api":
            self._reply(200, {"kind": "APIVersions", "versions": ["v1"]})
        elif path == "/tolerance":
            self._send(200, "text/plain", cluster.tolerance())
        elif path == "/apis":
            groups = [
                {"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]}
                for name in ("apps", "policy")
            ]
            self._reply(200, {"kind": "APIGroupList", "groups": groups})
        elif kind := _KINDS.get(path):
            resources = [{"name": f"{kind.lower()}s", "namespaced": True, "kind": kind, "verbs": ["get", "list"]}]
            self._reply(200, {"kind": "APIResourceList", "groupVersion": path.split("/", 2)[2], "resources": resources})
        elif path == "/apis/policy/v1/namespaces/dkv/poddisruptionbudgets/dkv" and cluster.budget:
            self._reply(200, {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "dkv"}})
        elif path == "/apis/apps/v1/namespaces/dkv/statefulsets/dkv":
            self._reply(200, _statefulset(cluster))
        elif path == "/api/v1/namespaces/dkv/pods":
            items = [_pod(cluster, number) for number in sorted(cluster.pods)]
            cluster.step()
            self._reply(200, {"apiVersion": "v1", "kind": "PodList", "items": items})
        else:
            self._reply(404, {})

    def do_POST(self) -> None:
        body = b""
        while size := int(self.rfile.readline(), 16):  # kubectl sends its standard input in chunks.
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        eviction = json.loads(body)
        name = eviction["metadata"]["name"]
        assert (eviction["kind"], self.path) == ("Eviction", f"/api/v1/namespaces/dkv/pods/{name}/eviction")
        self._reply(201 if self.server.cluster.evict(int(name.removeprefix("dkv-"))) else 429, {})

    def _reply(self, status: int, document: Any) -> None:
        self._send(status, "application/json", json.dumps(document))

    def _send(self, status: int, content_type: str, body: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *words: Any) -> None:
        """Tests read the model."""


def _hash(revision: str) -> str:
    return f"dkv-{revision.encode().hex()}"


def _statefulset(cluster: Cluster) -> dict[str, Any]:
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "dkv", "generation": 2},
        "spec": {"replicas": cluster.replicas},
        "status": {
            "observedGeneration": 2 if cluster.observed == cluster.template else 1,
            "updateRevision": _hash(cluster.observed),
            "availableReplicas": len(cluster.ready()),
        },
    }


def _pod(cluster: Cluster, number: int) -> dict[str, Any]:
    pod = cluster.pods[number]
    deleted = {"deletionTimestamp": "2026-01-01T00:00:00Z"} if pod.is_deleted else {}
    is_ready = number in cluster.ready() or (pod.is_deleted and pod.runs)  # Probes take a while to notice a stop.
    return {
        "metadata": {"name": f"dkv-{number}", "labels": {"controller-revision-hash": _hash(pod.revision)}, **deleted},
        "status": {
            "conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": str(is_ready)}]
        },
    }
