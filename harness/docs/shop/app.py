"""A small web shop that keeps its carts in dkv: ``flask run``, with the nodes in ``DKV_NODES``."""

import json

from flask import Flask, request

from dkv.client import Client, DkvError

app = Flask(__name__)
store = Client.from_env(timeout=30)


@app.get("/healthz")
def health() -> str:
    return "ok"


@app.get("/cart/<user>")
def cart(user: str) -> dict[str, object]:
    return {"items": json.loads(store.get(f"cart/{user}") or "[]")}


@app.put("/cart/<user>")
def fill_cart(user: str) -> dict[str, object]:
    return {"revision": store.set(f"cart/{user}", json.dumps(request.get_json()))}


@app.errorhandler(DkvError)
def unavailable(error: DkvError) -> tuple[str, int]:
    return str(error.code), 503
