"""An example at work: each of its nodes on a host of its own, with its paths below a directory of the test."""

import http.client
import json
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.hosts.examples import DEPLOY, Example, Launch
from tests.hosts.network import PATH, Host, Network
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

IPV4, IPV6 = "192.0.2.", "2001:db8::"
REST_PORT = 7400


class Running(NamedTuple):
    host: Host
    launch: Launch
    process: subprocess.Popen[bytes]


class Site:
    """Names resolve as of the last ``publish``, so a test decides how late or stale they are."""

    def __init__(self, directory: Path, example: Example, network: Network) -> None:
        self.directory, self.example, self.network = directory, example, network
        self.secrets = directory / "secrets"
        self.nodes: dict[str, Running] = {}
        certified = [f"{name}={example.hosts.format(name)}" for name in example.nodes]
        self.run_outside("sh", str(DEPLOY / "make-secrets.sh"), str(self.secrets), *certified)
        self._tls = ssl.create_default_context(cafile=self.secrets / "ca.pem")

    def start(self, *names: str, **variables: str) -> None:
        """Each on a new host, with the volume that it had. ``variables`` replace those of the example."""
        for name in names:
            host = self.network.add()
            launch = self.example.launch(name, host.ips[0], self.secrets)
            launch.environment.update(variables)
            for path, content in launch.files.items():
                file = Path(self._rooted(name, path))
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(self._rooted(name, content))
            command = [*host.enter, *(self._rooted(name, word) for word in launch.command)]
            with (self.directory / f"{name}.log").open("wb") as log:
                process = subprocess.Popen(command, stdout=log, stderr=log, env=self._environment(name, launch))
            self.nodes[name] = Running(host, launch, process)

    def stop(self, *names: str) -> None:
        """As a supervisor does it."""
        for name in names:
            self.nodes[name].process.terminate()
        assert [self.nodes[name].process.wait(PATIENCE_S) for name in names] == [0] * len(names)
        self.lose(*names)

    def lose(self, *names: str, with_volume: bool = False) -> None:
        """The host vanishes, and the others do not even see its connections close."""
        for name in names:
            host, launch, process = self.nodes.pop(name)
            try:
                self.network.remove(host)
            finally:
                process.kill()
                process.wait()
            if with_volume:
                shutil.rmtree(self._rooted(name, launch.volume))

    def publish(self, *before: tuple[str, str]) -> None:
        current = [(node.host.ips[0], name) for node in self.nodes.values() for name in node.launch.names]
        self.network.publish([*before, *current])

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def run_inside(self, name: str, *command: str) -> str:
        """As ``docker exec`` would."""
        node = self.nodes[name]
        return _run([*node.host.enter, *command], self._environment(name, node.launch))

    def run_outside(self, *command: str) -> str:
        credentials = {"DKV_TOKEN_FILE": str(self.secrets / "token"), "DKV_TLS_CA": str(self.secrets / "ca.pem")}
        return _run([*self.network.outside.enter, *command], {"PATH": PATH, **credentials})

    def get(self, name: str, path: str, *, plain: bool = False, ip: str = "") -> tuple[int, Any]:
        """Status and JSON; status 0 if nobody answers. ``plain``: as a probe asks, without TLS or a token."""
        node = self.nodes[name]
        assert node.process.poll() is None, f"{name} has ended"
        ip = ip or node.host.ips[0]
        headers = {} if plain else {"Authorization": f"Bearer {(self.secrets / 'token').read_text().strip()}"}
        with closing(http.client.HTTPConnection(ip, REST_PORT)) as connection:
            connection.sock = self.network.outside.socket_for(ip)
            connection.sock.settimeout(PATIENCE_S)
            try:
                connection.sock.connect((ip, REST_PORT))
            except OSError:
                return 0, None
            if not plain:
                connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=node.launch.names[0])
            connection.request("GET", path, headers=headers)
            reply = connection.getresponse()
            return reply.status, json.loads(reply.read())

    def probe(self, name: str, path: str = "/readyz") -> int:
        return self.get(name, path, plain=True)[0]

    def wait_ready(self) -> None:
        eventually(lambda: {name: self.probe(name) for name in self.nodes}, dict.fromkeys(self.nodes, 200))

    def wait_whole(self) -> dict[str, str]:
        """Until each node has all as voters, linked, and alive where they are now. Returns who they are."""

        def view(name: str) -> dict[str, Any]:
            return {
                each["id"]: (each["voter"], each["reachable"], *map((each["gossip"] or {}).get, ("status", "address")))
                for each in self.get(name, "/nodes")[1]["members"]
            }

        self.wait_ready()
        ips = {name: node.host.ips[0] for name, node in self.nodes.items()}
        whole = {name: (True, True, "alive", f"[{ip}]:7401" if ":" in ip else f"{ip}:7401") for name, ip in ips.items()}
        eventually(lambda: {name: view(name) for name in self.nodes}, dict.fromkeys(self.nodes, whole))
        told = self.get(self.example.nodes[0], "/nodes")[1]
        return {"cluster": told["cluster"], **{each["id"]: each["identity"] for each in told["members"]}}

    def _environment(self, name: str, launch: Launch) -> dict[str, str]:
        return {"PATH": PATH, **{variable: self._rooted(name, text) for variable, text in launch.environment.items()}}

    def _rooted(self, name: str, text: str) -> str:
        return re.sub(r"/etc/dkv|/run/secrets|/var/lib/dkv", lambda found: f"{self.directory / name}{found[0]}", text)


def _run(command: Sequence[str], environment: dict[str, str]) -> str:
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@contextmanager
def site_of(example: Example, directory: Path, prefixes: Sequence[str] = (IPV4,)) -> Iterator[Site]:
    """Nothing runs yet, and nothing afterwards. Raises ``NotAllowed``."""
    with closing(Network(directory / "network", prefixes)) as network:
        site = Site(directory, example, network)
        try:
            yield site
        finally:
            site.lose(*site.nodes)
