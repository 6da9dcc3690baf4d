"""A small web shop that keeps its carts in dkv: ``python app.py PORT``, with the nodes in ``DKV_NODES``."""

import json
import os
import sys

from flask import Flask, request

from dkv.client import Client, DkvError

app = Flask(__name__)
store = Client(os.environ.get("DKV_NODES", "127.0.0.1:30001,127.0.0.1:30002,127.0.0.1:30003").split(","), 30)


@app.get("/cart/<user>")
def cart(user: str) -> dict[str, object]:
    return {"items": json.loads(store.get(f"cart/{user}") or "[]")}


@app.put("/cart/<user>")
def fill_cart(user: str) -> dict[str, object]:
    return {"revision": store.set(f"cart/{user}", json.dumps(request.get_json()))}


@app.errorhandler(DkvError)
def unavailable(error: DkvError) -> tuple[str, int]:
    return str(error.code), 503


if __name__ == "__main__":
    app.run("127.0.0.1", int(sys.argv[1]))
