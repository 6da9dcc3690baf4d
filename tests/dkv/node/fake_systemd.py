"""A stand-in for systemd, which receives a node's notifications."""

import socket
import tempfile
from contextlib import suppress


class Systemd:
    """The socket of a service manager. Its path is short, because an address has about 100 bytes."""

    def __init__(self, *, is_abstract=False):
        self._folder = tempfile.TemporaryDirectory(dir="/tmp")
        path = f"{self._folder.name}/notify"
        self.environ = {"NOTIFY_SOCKET": f"@{path}" if is_abstract else path}
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(f"\0{path}" if is_abstract else path)
        self.heard = []

    def hear(self, beginning):
        """Reads up to a message with this beginning."""
        self.socket.settimeout(60)
        for _ in range(10_000):
            self.heard.append(self.socket.recv(4096).decode())
            if self.heard[-1].startswith(beginning):
                return self.heard[-1]
        raise AssertionError(f"no {beginning} in {set(self.heard)}")

    def states(self):
        """The first lines of all messages so far that change the service's state."""
        self.socket.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                self.heard.append(self.socket.recv(4096).decode())
        return [each.split("\n")[0] for each in self.heard if each.startswith(("READY", "RELOADING", "STOPPING"))]

    def close(self):
        self.socket.close()
        self._folder.cleanup()
