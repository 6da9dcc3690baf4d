"""A service that uses every feature of one client, for the tests of what a service lives through.

    python -m tests.system.service KIND ADDRESS FOLDER LOCK_TTL

``KIND`` is ``threads``, ``gevent`` or ``asyncio``. Each process keeps writing what its features show to
``FOLDER/KIND-parent.json`` or ``KIND-child.json``: the name of the error that a feature reports, or else what it has.
The file ``FOLDER/fork`` makes it fork, and ``FOLDER/later`` moves its client's clock on by ten minutes.
"""

import sys

if sys.argv[1:2] == ["gevent"]:
    from gevent import monkey

    monkey.patch_all()

import asyncio
import inspect
import json
import os
import threading
import time
from pathlib import Path

from dkv.client import AsyncClient, Client, DkvError

FEATURES = ("call", "watch", "mirror", "cached mirror", "fallback mirror", "lock", "election", "ephemeral key")
LIFE_S = 120


class Service:
    def __init__(self, kind, address, folder, lock_ttl_s):
        self.kind = kind
        self.folder = folder
        self.role = "parent"
        self.skipped_s = 0
        make = AsyncClient if kind == "asyncio" else Client
        client = self.client = make.from_env(nodes=address, timeout=2, clock=lambda: time.monotonic() + self.skipped_s)
        self.makers = {
            "watch": lambda: client.watch("flags/"),
            "mirror": lambda: client.mirror("flags/"),
            "cached mirror": lambda: client.mirror("flags/", cache=folder / "flags.cache"),
            "fallback mirror": lambda: client.mirror("flags/", fallback={"flags/fallback": "on"}),
            "lock": lambda: client.lock(f"own/{kind}/lock", ttl=lock_ttl_s, timeout=2),
            "election": lambda: client.election(f"own/{kind}/leader").campaign("me", ttl=lock_ttl_s, timeout=2),
            "ephemeral key": lambda: client.ephemeral(f"own/{kind}/up", "yes", ttl=2),
        }
        self.open = {}
        self.errors = {}
        self.watched = []
        self.start_loop()

    def start_loop(self):
        if self.kind == "asyncio":
            self.loop = asyncio.new_event_loop()
            threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def run(self, function):
        async def in_loop():
            result = function()
            return await result if inspect.iscoroutine(result) else result

        if self.kind == "asyncio":
            return asyncio.run_coroutine_threadsafe(in_loop(), self.loop).result()
        return function()

    def enter(self, name):
        def enter():
            manager = self.makers[name]()
            return manager.__aenter__() if self.kind == "asyncio" else manager.__enter__()

        try:
            self.open[name] = self.run(enter)
        except DkvError as error:
            self.errors[name] = error
        if name == "watch" and name in self.open:
            self.read_watch()

    def read_watch(self):
        watch = self.open["watch"]
        try:
            while True:
                self.watched.append(self.run(watch.__anext__ if self.kind == "asyncio" else watch.__next__).key)
        except DkvError as error:
            self.errors["watch"] = error

    def shown_by(self, name):
        try:
            if name == "call":
                return self.run(lambda: self.client.count("flags/"))
            if name in self.errors:
                raise self.errors[name]
            if name not in self.open:
                return "opening"
            feature = self.open[name]
            if name == "watch":
                return ["flags/0", *self.watched]
            if name in ("lock", "election"):
                feature.check()
                return "held"
            trouble = feature.trouble and type(feature.trouble).__name__
            return [trouble, feature.is_lost] if name == "ephemeral key" else [trouble, *sorted(feature)]
        except DkvError as error:
            return type(error).__name__

    def fork(self):
        self.role = "parent" if os.fork() else "child"
        if self.role == "child" and self.kind != "gevent":  # There the parent's reader runs on.
            self.start_loop()
            threading.Thread(target=self.read_watch, daemon=True).start()

    def live(self):
        for name in self.makers:
            threading.Thread(target=self.enter, args=(name,), daemon=True).start()
        has_forked = False
        deadline = time.monotonic() + LIFE_S
        while time.monotonic() < deadline:
            if not has_forked and (self.folder / "fork").exists():
                has_forked = True
                self.fork()
            self.skipped_s = 600 if (self.folder / "later").exists() else 0
            part = self.folder / f"{self.kind}-{self.role}.part"
            part.write_text(json.dumps({name: self.shown_by(name) for name in FEATURES}))
            part.replace(part.with_suffix(".json"))
            time.sleep(0.1)


if __name__ == "__main__":
    from dkv.client.locking import ephemeral

    ephemeral.REPLACED_S = 1.0
    Service(sys.argv[1], sys.argv[2], Path(sys.argv[3]), float(sys.argv[4])).live()
    os._exit(0)
