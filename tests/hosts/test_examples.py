"""The examples of ``dkv/docs/deploy`` on hosts whose names come late, go stale, and lead elsewhere."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests import loopback
from tests.hosts import examples
from tests.hosts.network import NotAllowed
from tests.hosts.site import IPV4, IPV6, Site, site_of
from tests.waiting import eventually

pytestmark = pytest.mark.slow

Deploy = Callable[..., Site]
PATIENTLY = ("--timeout", "60")


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Deploy]:
    def begin(example: examples.Example, *prefixes: str) -> Site:
        try:
            return stack.enter_context(site_of(example, tmp_path, prefixes))
        except NotAllowed as error:
            pytest.skip(f"hosts cannot be made of network namespaces here ({error}). They need {loopback.NEEDS}")

    with ExitStack() as stack:
        yield begin
    for log in sorted(tmp_path.glob("*.log")):
        lines = [line for line in log.read_text().splitlines() if "/readyz" not in line]
        print(log.name, *lines[-40:], sep="\n")  # Shown if the test failed.
        assert "Traceback" not in log.read_text()


def test_the_systemd_example_works_on_ipv6_with_late_and_stale_dns_records(deploy: Deploy) -> None:
    site = deploy(examples.systemd("[::]"), IPV6, IPV4)
    site.start("n1", "n2", "n3")
    eventually(lambda: all("waiting for it" in site.log(name) for name in site.nodes), True)
    assert (site.probe("n1", "/livez"), site.probe("n1")) == (200, 503)
    site.publish()
    before = site.wait_whole()
    assert site.get("n1", "/livez", ip=site.nodes["n1"].host.ips[1])[0] == 200, "[::] takes IPv4 as well"

    old = site.nodes["n1"].host.ips[0]
    site.stop("n1")
    site.start("n1")
    eventually(lambda: f'"gossip": "[{old}]:7401"' in site.log("n1"), True)
    site.publish((old, "n1.example"))  # The dead address stays, beside the new one.
    assert site.wait_whole() == before
    assert not any("autopilot: remove" in site.log(name) for name in site.nodes)


def test_the_compose_example_restarts_with_its_data_at_new_addresses(deploy: Deploy) -> None:
    site = deploy(examples.compose(), IPV4)
    site.start("n1", "n2", "n3")
    site.publish()
    before = site.wait_whole()
    site.run_inside("n2", *json.loads(examples.image("HEALTHCHECK")[0].partition("CMD")[2]))
    site.run_inside("n2", "dkv", "set", "colour", "green", *PATIENTLY)

    site.stop("n1", "n2", "n3")
    site.start("n1", "n2", "n3", DKV_JOIN="", DKV_INITIAL_MEMBERS="")  # The advertised names are enough.
    site.publish()
    assert site.wait_whole() == before
    assert site.run_inside("n3", "dkv", "get", "colour", *PATIENTLY) == "green"


def test_the_kubernetes_example_survives_moved_pods_and_the_loss_of_the_first_pods_volume(deploy: Deploy) -> None:
    site = deploy(examples.kubernetes(), IPV4)
    (container,) = examples.spec("StatefulSet")["template"]["spec"]["containers"]
    probes = [container[f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")]
    site.start(*site.example.nodes)
    site.publish()
    before = site.wait_whole()
    site.network.outside.know([(site.nodes["dkv-2"].host.ips[0], "dkv.dkv.svc")])
    service = ("--nodes", "dkv.dkv.svc:7400", *PATIENTLY)
    site.run_outside("dkv", "lock", "painter", *service, "--", "dkv", "set", "colour", "green", *service)

    site.lose("dkv-1")
    site.start("dkv-1")
    assert site.wait_whole() == before, "with names that are still the old ones"
    assert "name conflict" not in site.log("dkv-1")

    site.lose("dkv-0", with_volume=True)
    site.lose("dkv-1", "dkv-2")
    site.start("dkv-0")
    eventually(lambda: "waiting for dkv-1, dkv-2" in site.log("dkv-0"), True)
    assert [site.probe("dkv-0", path) for path in probes] == [200, 200, 503]
    site.start("dkv-1", "dkv-2")
    site.publish()
    after = site.wait_whole()
    assert [who for who in before if before[who] != after[who]] == ["dkv-0"]
    assert "founding cluster" not in site.log("dkv-0")
    assert site.run_inside("dkv-0", "dkv", "get", "colour", *PATIENTLY) == "green"


def test_the_recovery_pod_mounts_the_data_volume_like_a_regular_node() -> None:
    pods = examples.spec("StatefulSet")
    node = pods["template"]["spec"]
    recovery = yaml.safe_load((examples.DEPLOY / "kubernetes-recover.yaml").read_text())["spec"]
    (theirs,), (ours,), (volume,) = node["containers"], recovery["containers"], recovery["volumes"]
    assert (recovery["securityContext"], ours["image"]) == (node["securityContext"], theirs["image"])
    assert ours["volumeMounts"] == [each for each in theirs["volumeMounts"] if each["name"] == volume["name"]]
    claim = pods["volumeClaimTemplates"][0]["metadata"]["name"]
    assert volume["persistentVolumeClaim"]["claimName"].startswith(f"{claim}-dkv-")
