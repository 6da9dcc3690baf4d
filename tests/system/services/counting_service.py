"""A WSGI service on dkv. Each ``/work`` makes two calls, and each request appends its path to the file ``requests``."""

import os
import signal
import time

from dkv.client import Client

store = Client.from_env(timeout=30)


def app(environ, start_response):
    path = environ["PATH_INFO"]
    with open("requests", "a") as requests:
        requests.write(f"{path}\n")
    answer = os.environ.get("GREETING", "")
    if path == "/work":
        store.set("work", "done")
        answer = store.get("seeded") or ""
    elif path == "/login":
        time.sleep(0.05)
    elif path == "/crash":
        os.kill(os.getppid(), signal.SIGKILL)  # gunicorn's master.
    start_response("200 OK", [("Content-Length", str(len(answer)))])
    return [answer.encode()]
