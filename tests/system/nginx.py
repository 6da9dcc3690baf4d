"""A real nginx in front of a test's nodes, with the configuration that the manual gives."""

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import dkv
from tests.free_ports import free_pair
from tests.pki import Pki
from tests.waiting import eventually

PROGRAM = shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
EXAMPLE = Path(dkv.__file__).parent / "docs" / "deploy" / "nginx.conf"


@contextmanager
def nginx(
    directory: Path, nodes: Sequence[str], pki: Pki | None, prefix: str, edit=str, *, has_secured_nodes: bool = False
) -> Iterator[str]:
    """Yields its URL. It takes the nodes in turn; with ``pki`` it speaks TLS to clients."""
    port, text = free_pair()[0], edit(EXAMPLE.read_text()).replace("/etc/dkv/nginx-*", "nginx-*")
    if has_secured_nodes:
        tls = EXAMPLE.with_name("nginx-tls.conf")
        (directory / tls.name).write_text(tls.read_text().replace("/etc/dkv/ca.pem", f'"{pki.ca}"'))
    for number, node in enumerate(nodes, 1):
        text = text.replace(f"n{number}.example:7400", node)
    text = text.replace("443 ssl", f"127.0.0.1:{port}{' ssl' if pki else ''}")
    if pki is None:
        text = re.sub("ssl_certificate.*", "", text)
    else:
        text = re.sub("/etc/dkv/tls(.*);", rf'"{pki.issue("proxy")[0].parent}\1";', text)
    text = text.replace("~^/dkv", f"~^{prefix}").replace("location /dkv/", f"location {prefix}/")
    folders = "".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    head = "daemon off; master_process off; pid nginx.pid; events {}"
    (directory / "nginx.conf").write_text(f"{head} http {{ access_log off; {folders}\n{text}\n}}")

    def listens() -> bool:
        assert process.poll() is None, (directory / "nginx.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([PROGRAM, "-p", directory, "-c", "nginx.conf", "-e", "nginx.log"]) as process:
        try:
            eventually(listens, True)
            yield f"{'https' if pki else 'http'}://localhost:{port}{prefix}"
        finally:
            process.kill()
