"""Detects requests that failed because a locustfile's own HTTP client lacks dkv's CA certificate or token.

It also produces advice on how to fix that. Only the Locust user classes that dkv provides get these credentials
automatically. Other classes do not, because they may also send requests to other hosts, which must not see the token.
"""

from collections.abc import Collection

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients.targets import Access

COUNT = "missing credentials"
"""The key under which a measurement ``Window`` counts the requests that failed for lack of credentials."""


def is_cause(exception: object, response: object, url: object, nodes: Collection[str]) -> bool:
    """Whether a request failed because of missing credentials: the CA certificate or a valid token.

    Only requests to one of the addresses in ``nodes`` count.
    """
    if isinstance(response, Response):  # dkv's own users have the credentials.
        return False
    error = getattr(response, "error", None) or exception  # A locustfile may have replaced the exception.
    if getattr(response, "status_code", None) != 401 and "CERTIFICATE_VERIFY_FAILED" not in str(error):
        return False
    address = str(url).partition("://")[2].partition("/")[0]
    return address in nodes or address.replace("localhost:", "127.0.0.1:") in nodes


def advice(access: Access, run_dir: RunDir | None) -> str:
    """Say what the cluster requires, and where that is. Without ``run_dir``, the advice names the variables."""
    needed = []
    if access.tls:
        needed.append(f"the CA certificate in {run_dir.authority if run_dir else '$DKV_TLS_CA'}")
    if access.token or not needed:
        needed.append(f"a token such as that in {run_dir.root_token if run_dir else '$DKV_TOKEN_FILE'}")
    return (
        f"requests to the nodes failed for lack of credentials. Your own HTTP client needs {' and '.join(needed)}: "
        "configure it to trust the CA and send the token as `Authorization: Bearer TOKEN`, or derive the user from "
        "KvUser and call its get and set"
    )
