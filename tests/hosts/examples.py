"""What systemd, Compose and Kubernetes would start, read from the files in ``dkv/docs/deploy``."""

import json
import re
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import yaml

DEPLOY = Path(__file__).parents[2] / "dkv" / "docs" / "deploy"
NAMESPACE = "dkv"


class Launch(NamedTuple):
    """One node. ``files``: what it finds at which path. ``names``: what the platform resolves to its address."""

    command: list[str]
    environment: dict[str, str]
    files: dict[str, str]
    volume: str
    names: list[str]


class Example(NamedTuple):
    """``launch`` takes a node's name, its address and the directory of secrets. ``hosts``: for its certificate."""

    nodes: list[str]
    hosts: str
    launch: Callable[[str, str, Path], Launch]


def image(instruction: str) -> list[str]:
    """The arguments of each such instruction in the Dockerfile."""
    return re.findall(rf"^{instruction} (.*)", (DEPLOY / "Dockerfile").read_text().replace("\\\n", ""), re.MULTILINE)


def _in_image(arguments: list[str], environment: dict[str, str]) -> tuple[list[str], dict[str, str]]:
    defaults = dict(each.split("=", 1) for each in image("ENV") if each.startswith("DKV_"))
    return [*json.loads(image("ENTRYPOINT")[0]), *arguments], defaults | environment


def systemd(wildcard: str = "0.0.0.0") -> Example:
    unit = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "dkv.service").read_text(), re.MULTILINE))
    settings = (DEPLOY / "dkv.toml").read_text().replace("0.0.0.0", wildcard)
    program, *arguments = shlex.split(unit["ExecStart"])

    def launch(name: str, ip: str, secrets: Path) -> Launch:
        installed = ("secret", "gossip.key", "token", "ca.pem", "node.pem", "node-key.pem")
        files = {f"/etc/dkv/{file}": (secrets / file.replace("node", name)).read_text() for file in installed}
        files["/etc/dkv/dkv.toml"] = settings.replace('= "n1', f'= "{name}')
        volume = f"/var/lib/{unit['StateDirectory']}"
        return Launch([Path(program).name, *arguments], {}, files, volume, [f"{name}.example"])

    return Example(tomllib.loads(settings)["initial_members"], "{}.example", launch)


def compose() -> Example:
    project = yaml.safe_load((DEPLOY / "compose.yaml").read_text())

    def launch(name: str, ip: str, secrets: Path) -> Launch:
        service = project["services"][name]
        sources = {each: secrets.parent / project["secrets"][each]["file"] for each in service["secrets"]}
        files = {f"/run/secrets/{each}": source.read_text() for each, source in sources.items()}
        command, environment = _in_image(shlex.split(service["command"]), service["environment"])
        return Launch(command, environment, files, service["volumes"][0].partition(":")[2], [name])

    return Example(list(project["services"]), "{}", launch)


def spec(kind: str, name: str = "dkv") -> Any:
    resources = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return next(each["spec"] for each in resources if (each["kind"], each["metadata"]["name"]) == (kind, name))


def kubernetes() -> Example:
    pods = spec("StatefulSet")
    (container,) = pods["template"]["spec"]["containers"]
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    peers, domain = spec("Service", pods["serviceName"]), f"{pods['serviceName']}.{NAMESPACE}.svc"
    assert pods["podManagementPolicy"] == "Parallel", "the tests start all pods at once"
    assert (peers["clusterIP"], peers["publishNotReadyAddresses"]) == ("None", True), "and publish every address"

    def launch(name: str, ip: str, secrets: Path) -> Launch:
        fields = {"metadata.name": name, "metadata.namespace": NAMESPACE, "status.podIP": ip}
        variables = {
            each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in container["env"]
        }
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], each) for each in container["args"]]
        given = [each for each in secrets.iterdir() if each.name != "ca-key.pem"]
        files = {f"{mounts['secrets']}/{each.name}": each.read_text() for each in given}
        return Launch(*_in_image(arguments, variables), files, mounts["data"], [f"{name}.{domain}", domain])

    return Example([f"dkv-{number}" for number in range(pods["replicas"])], f"*.{domain},dkv.{NAMESPACE}.svc", launch)
