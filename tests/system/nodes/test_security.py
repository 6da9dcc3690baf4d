"""TLS and tokens are switched on in a cluster that runs, as the manual says it, and no client meets an error."""

import asyncio
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

from dkv.cli.main import program
from dkv.client import AsyncClient, Client, Forbidden, Retry, TlsRequired, Unauthorized
from tests.pki import Pki
from tests.system.processes import PATIENCE_S, cluster
from tests.waiting import eventually

pytestmark = pytest.mark.slow
PATIENT = {"timeout": PATIENCE_S, "retry": Retry(max_attempts=200)}


@contextmanager
def counting(client, key):
    """Each write depends on the one before it, so a lost one is an error too."""
    stop = threading.Event()

    def count():
        number, revision = 0, client.set(key, "0", cas=0)
        while not stop.wait(0.02):
            number += 1
            revision = client.set(key, str(number), cas=revision)
        return number

    with ThreadPoolExecutor(1) as pool:
        counted = pool.submit(count)
        try:
            yield
        finally:
            stop.set()
        last = counted.result()
    assert client.get(key) == str(last)


def dkv(*words, **environment):
    done = CliRunner().invoke(program, words, env={name: str(value) for name, value in environment.items()})
    assert done.exit_code == 0, done.output
    return done.stdout


def test_tls_and_tokens_are_enabled_node_by_node_in_a_running_cluster(start, tmp_path):
    nodes, pki, root = cluster(start, 3), Pki(tmp_path / "tls"), tmp_path / "root.token"
    addresses = ",".join(node.ready["rest"] for node in nodes)
    root.write_text(dkv("token", "generate"))
    admin = {"DKV_NODES": addresses, "DKV_TLS_CA": pki.ca, "DKV_TOKEN_FILE": root}

    def restart_all(*flags):
        for place, node in enumerate(nodes):
            assert node.end() == 0
            rest = node.ready["rest"]
            nodes[place] = start(node.name, *pki.flags(node.name), "--token-file", str(root), *flags, rest=rest)
            assert nodes[place].settled("GET", "/readyz").status == 200

    with Client(addresses, **PATIENT) as plain, counting(plain, "shop/plain"):
        restart_all("--plain-peers", "allow", "--anonymous", "allow")
    token = dkv("token", "create", "shop", "--write", "shop/", "--timeout", "60", **admin)
    with Client(addresses, token=token, ca=pki.ca, **PATIENT) as shop, shop.watch("shop/news") as events:
        assert events.token
        with counting(shop, "shop/secure"):
            restart_all("--plain-http", "refuse")
            renew(nodes, pki)
        shop.set("shop/news", "still here")
        assert next(events).val == "still here"
        shop.set("shop/icon", b"\xff\x00")
        assert shop.get("shop/icon") == b"\xff\x00"
        asyncio.run(hold_a_lock(addresses, token=token, ca=pki.ca, **PATIENT))
        for error, more in [
            (TlsRequired, {}),
            (Unauthorized, {"ca": pki.ca}),
            (Forbidden, {"ca": pki.ca, "token": token}),
        ]:
            with Client(addresses, **PATIENT, **more) as client, pytest.raises(error):
                client.set("other", "v")
        assert "shop/*" in dkv("token", "list", "--timeout", "60", **admin)
        dkv("token", "revoke", "shop", "--timeout", "60", **admin)
        with pytest.raises(Unauthorized, match="revoked"):
            next(events)
    eventually(lambda: any("request refused: The token whose" in node.output() for node in nodes), True)
    assert not any(word in node.output() for node in nodes for word in (token.strip(), "Traceback"))


def renew(nodes, pki):
    dkv("certs", str(pki.directory), *(node.name for node in nodes))
    for node in nodes:
        host, port = node.ready["rest"].split(":")
        new = (pki.directory / f"{node.name}.pem").read_text()
        eventually(lambda address=(host, int(port)): ssl.get_server_certificate(address), new)
    eventually(lambda: any("the certificates were renewed" in node.output() for node in nodes), True)


async def hold_a_lock(addresses, **options):
    """Its renewals go through a second client, which needs the token and the authority too."""
    async with AsyncClient(addresses, **options) as client, client.lock("shop/lock", ttl=6) as lock:
        await asyncio.sleep(2.5)
        lock.check()
