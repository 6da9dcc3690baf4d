"""A web application with the recipe for flags, whose workers each hold a lock and an ephemeral key.

Each reply says what its worker sees. ``BESIDE`` names the instrumentation to load first, and ``AT_START`` what to do
before the server forks.
"""

import json
import os
import threading
from contextlib import ExitStack, suppress

if os.environ.get("BESIDE") == "sentry":
    import sentry_sdk

    sentry_sdk.init(dsn=os.environ["SENTRY_DSN"])
elif os.environ.get("BESIDE") == "opentelemetry":
    from opentelemetry import trace
    from opentelemetry.instrumentation.threading import ThreadingInstrumentor
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())  # It has no exporter.
    ThreadingInstrumentor().instrument()

from dkv.client import Client, WaitTimeout

TTL_S = 3

lifetime = ExitStack()
client = Client.from_env(timeout=60)
flags = lifetime.enter_context(client.mirror("flags/", cache="flags.cache"))
at_start = {"flag": flags["flags/banner"], "trouble": flags.trouble and flags.trouble.message}
for _ in range(3):  # These start threads too, to connect and to learn the members.
    Client.from_env(timeout=60).get("flags/banner")
    client.get("flags/banner")
if os.environ.get("AT_START") == "wait":
    before = flags.snapshot()
    with suppress(WaitTimeout):
        at_start["needless change"] = dict(flags.wait(before, timeout=0.5))
    client.set("flags/banner", "awaited")
    print("awaited:", flags.wait(before, timeout=60)["flags/banner"], at_start, flush=True)
elif os.environ.get("AT_START") == "lock":
    with client.lock("migration"), client.lock("another"):
        print("locked", flush=True)
at_start["threads"] = [thread.name for thread in threading.enumerate() if thread.name.startswith("dkv-")]
held = {}


def app(environ, start_response):
    flag = flags["flags/banner"]
    name = f"worker/{os.getpid()}"
    if name not in held:
        held[name] = "held"
        lifetime.enter_context(client.ephemeral(name, "here", ttl=TTL_S))
        client.lock(name, ttl=TTL_S, on_lost=lambda: held.update({name: "lost"})).acquire()
    start_response("200 OK", [])
    return [json.dumps({"name": name, "flag": flag, "lock": held[name], "at start": at_start}).encode()]
