"""An application that uses each kind of client at ``DKV_NODES``, and prints every address that it has dialled.

It works in rounds, one for each line of its input, so that its clients live through changes of the cluster.
"""

import asyncio
import json
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path

import requests

from dkv.cli.main import program
from dkv.client import AsyncClient, Client

TIMEOUT_S = 60
KEYS = [f"dialled/{number}" for number in range(8)]
"""Enough to reach every group."""
dialled = set()


def note_dialled(event, arguments):
    if event == "socket.connect":
        dialled.add("{}:{}".format(*arguments[1]))


async def work(node, token, ca):
    url = f"https://{node}" if ca else f"http://{node}"
    async with AsyncClient(node, TIMEOUT_S, token=token, ca=ca) as async_client:
        with Client(node, TIMEOUT_S, token=token, ca=ca) as client, client.watch(key=KEYS[0]) as events:
            while await asyncio.to_thread(sys.stdin.readline):
                revisions = [client.set(key, "v") for key in KEYS]
                assert next(events).revision == revisions[0]
                await asyncio.gather(*map(async_client.get, KEYS))
                await async_client.incr("dialled/count")
                use_other_clients(url, token, ca)
                print(json.dumps(sorted(dialled)), flush=True)


def use_other_clients(url, token, ca):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    with requests.Session() as session:
        session.trust_env = False
        session.put(f"{url}/v1/kv/dialled/requests", json="v", headers=headers, verify=ca, timeout=TIMEOUT_S)
    with redirect_stdout(sys.stderr):
        for words in (["set", "dialled/dkv", "v"], ["nodes"]):
            program.main([*words, "--timeout", str(TIMEOUT_S)], standalone_mode=False)


def main():
    sys.addaudithook(note_dialled)
    ca = os.environ.get("DKV_TLS_CA")
    token = Path(os.environ["DKV_TOKEN_FILE"]).read_text().strip() if ca else None
    asyncio.run(work(os.environ["DKV_NODES"], token, ca))


if __name__ == "__main__":
    main()
