"""Hosts on one machine: network namespaces on a bridge, with a hosts file each, no name server and no way out.

Each namespace is held by a small process that ends when the test does. It also makes sockets for the test, which so
reaches into a namespace without entering it.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

TOOL_S = 60.0
HOSTS_BYTES = 2048
"""A hosts file is mounted, so it is overwritten in place. With one size no reader finds it cut short."""

PATH = f"{Path(sys.executable).parent}:{os.defpath}:/usr/sbin:/sbin"

_HOLD = """
import socket
line = socket.socket(fileno=0)
line.send(b"+")
while family := line.recv(1):
    with socket.socket(family[0]) as made:
        socket.send_fds(line, [b"+"], [made.fileno()])
"""

_ISOLATE = """
ip link set lo up
mount --bind "$1/hosts" /etc/hosts
mount --bind "$1/nsswitch.conf" /etc/nsswitch.conf
if [ -d /run/nscd ]; then mount -t tmpfs none /run/nscd; fi
"""


class NotAllowed(Exception):
    """This machine does not give us what it takes; the text says what."""


class Host:
    """One namespace for the network, and one for mounts."""

    def __init__(self, directory: Path, unshare: Sequence[str], ips: Sequence[str]) -> None:
        self.ips, self._hosts = ips, directory / "hosts"
        directory.mkdir(parents=True)
        (directory / "nsswitch.conf").write_text("hosts: files\n")
        self._hosts.touch()
        self.know([])
        self._line, theirs = socket.socketpair()
        self._line.settimeout(TOOL_S)
        script = f'{_ISOLATE}exec "$2" -S -c "$3"'
        command = ["env", *unshare, "sh", "-ec", script, "sh", str(directory), sys.executable, _HOLD]
        with theirs:
            self.holder = subprocess.Popen(command, stdin=theirs, stderr=subprocess.PIPE, env={"PATH": PATH}, text=True)
        if not self._line.recv(1):
            raise NotAllowed(self.close())
        self.enter = [
            "nsenter",
            "--target",
            str(self.holder.pid),
            "--user",
            "--net",
            "--mount",
            "--preserve-credentials",
        ]

    def know(self, names: Iterable[tuple[str, str]]) -> None:
        """These pairs of an address and a name are all that resolves here from now on."""
        text = "".join(f"{ip} {name}\n" for ip, name in [("127.0.0.1", "localhost"), *names])
        assert len(text) <= HOSTS_BYTES
        with self._hosts.open("r+") as file:
            file.write(text.ljust(HOSTS_BYTES, "\n"))

    def ip(self, *commands: str) -> None:
        done = subprocess.run(
            [*self.enter, "ip", "-batch", "-"],
            input="\n".join(commands),
            capture_output=True,
            text=True,
            timeout=TOOL_S,
            env={"PATH": PATH},
        )
        if done.returncode:
            raise NotAllowed(done.stderr.strip())

    def bring_up(self, device: str) -> None:
        masked = [f"{ip}/64 nodad" if ":" in ip else f"{ip}/24" for ip in self.ips]
        self.ip(*(f"address add {ip} dev {device}" for ip in masked), f"link set {device} up")

    def socket_for(self, ip: str) -> socket.socket:
        self._line.send(bytes([socket.AF_INET6 if ":" in ip else socket.AF_INET]))
        return socket.socket(fileno=socket.recv_fds(self._line, 1, 1)[1][0])

    def close(self) -> str:
        """Returns what its holder complained of."""
        self._line.close()
        return self.holder.communicate(timeout=TOOL_S)[1].strip()


class Network:
    """``outside`` has the bridge and stands for clients, who know none of the nodes' names. Raises ``NotAllowed``."""

    def __init__(self, directory: Path, prefixes: Sequence[str]) -> None:
        """Each host gets one address with each of the ``prefixes``."""
        self._directory, self._prefixes = directory, prefixes
        self._hosts: dict[Host, int] = {}
        self._last = 1
        self._names: list[tuple[str, str]] = []
        self.outside = self._host(["unshare", "--map-root-user", "--net", "--mount"])
        try:
            # Without an address of its own a bridge borrows a port's, and changes it when that host goes.
            self.outside.ip("link add name lan address 02:00:00:00:00:01 type bridge", "link add name trial type veth")
            self.outside.bring_up("lan")
        except NotAllowed:
            self.close()
            raise

    def add(self) -> Host:
        """A host with addresses that nobody has had."""
        self._last += 1
        host, port = self._host([*self.outside.enter, "unshare", "--net", "--mount"]), f"port{self._last}"
        self._hosts[host] = self._last
        self.outside.ip(
            f"link add name {port} type veth peer name eth0 netns {host.holder.pid}", f"link set {port} master lan up"
        )
        host.bring_up("eth0")
        host.know(self._names)
        return host

    def remove(self, host: Host) -> None:
        """Its cable is pulled, so what is sent to it gets no answer, not even a refusal."""
        self.outside.ip(f"link delete port{self._hosts.pop(host)}")
        host.close()

    def publish(self, names: Iterable[tuple[str, str]]) -> None:
        self._names = list(names)
        for host in self._hosts:
            host.know(self._names)

    def close(self) -> None:
        for host in (*self._hosts, self.outside):
            host.close()

    def _host(self, unshare: Sequence[str]) -> Host:
        return Host(self._directory / f"host{self._last}", unshare, [f"{each}{self._last}" for each in self._prefixes])
