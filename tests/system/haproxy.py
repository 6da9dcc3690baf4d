"""A real HAProxy in front of a test's nodes, with the configuration that the manual gives."""

import os
import shutil
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import dkv
from tests.free_ports import free_pair
from tests.waiting import eventually

PROGRAM = shutil.which("haproxy", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
EXAMPLE = Path(dkv.__file__).parent / "docs" / "deploy" / "haproxy.cfg"


@contextmanager
def haproxy(directory, nodes, pki=None, edit=str):
    """Yields its URL. With ``pki`` it speaks TLS to clients and nodes. ``edit`` changes the configuration's text."""
    port = free_pair()[0]
    text = edit(EXAMPLE.read_text()).replace("bind :7400", f"bind 127.0.0.1:{port}").replace("/etc/dkv/tls/", "")
    last_server = "    server n3 n3.example:7400\n"
    further_servers = [last_server.replace("n3", f"n{number}") for number in range(4, len(nodes) + 1)]
    text = text.replace(last_server, last_server + "".join(further_servers))
    for number, node in enumerate(nodes, 1):
        text = text.replace(f"n{number}.example:7400", node)
    (directory / "haproxy.cfg").write_text(text)
    if pki:
        (directory / "proxy.pem").write_bytes(b"".join(each.read_bytes() for each in pki.issue("proxy")[:2]))

    def listens():
        assert process.poll() is None, (directory / "haproxy.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command, env = [PROGRAM, "-db", "-n", "1000", "-f", "haproxy.cfg"], {"DKV_TLS_CA": str(pki.ca)} if pki else {}
    with (
        (directory / "haproxy.log").open("w") as log,
        subprocess.Popen(command, cwd=directory, env=env, stderr=log) as process,
    ):
        try:
            eventually(listens, True)
            yield f"{'https' if pki else 'http'}://127.0.0.1:{port}"
        finally:
            process.kill()
