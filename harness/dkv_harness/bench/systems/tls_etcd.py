"""``TlsEtcd`` is the adapter with which ``bench --tls`` runs etcd. As in dkv, the nodes verify each other.

If gRPC and HTTP share a TLS port, etcd serves gRPC through Go's HTTP server, which is slower than gRPC's own. So the
JSON gateway and the metrics move to the node's spare port, if this version of etcd can do that.
"""

import asyncio
from collections.abc import Sequence

from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.systems.adapter import Adapter, Node
from dkv_harness.systems.etcd import Etcd, EtcdConnection

HTTP_PORT_FLAG = "--listen-client-http-urls"
SHARED_PORT_COST = (
    f"This etcd lacks {HTTP_PORT_FLAG}, so with TLS it serves gRPC through its slower HTTP server. For a fair "
    "comparison, name a newer one with --etcd"
)


def has_http_port(etcd: Adapter) -> bool:
    """Whether this version of etcd can serve HTTP on a port of its own."""
    return HTTP_PORT_FLAG in etcd.output_of("--help")


class TlsEtcd(Etcd):
    """The program and settings of ``plain``, with TLS on every port. The certificates are those in ``run_dir``."""

    scheme = "https"

    def __init__(self, plain: Adapter, run_dir: RunDir) -> None:
        super().__init__(plain.program, plain.settings)
        self._run_dir = run_dir
        self._has_http_port = has_http_port(plain)

    def http_address(self, node: Node) -> str:
        """Return the ``host:port`` of the node's JSON gateway and metrics."""
        return f"{node.host}:{self._http_port(node)}"

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        certificate = str(self._run_dir.certificate(node.name).absolute())
        key = str(self._run_dir.key(node.name).absolute())
        authority = str(self._run_dir.authority.absolute())
        command = super().command(node, nodes)
        command += ["--cert-file", certificate, "--key-file", key]
        command += ["--peer-cert-file", certificate, "--peer-key-file", key]
        command += ["--peer-trusted-ca-file", authority, "--peer-client-cert-auth"]
        if self._has_http_port:
            command += [HTTP_PORT_FLAG, f"https://{self.http_address(node)}"]
        return command

    async def connect(self, node: Node, nodes: Sequence[Node]) -> EtcdConnection:
        context = Credentials(self._run_dir.authority).context()
        reader, writer = await asyncio.open_connection(node.host, self._http_port(node), ssl=context)
        return EtcdConnection(reader, writer, self.http_address(node))

    def _http_port(self, node: Node) -> int:
        return node.spare_port if self._has_http_port else node.port
