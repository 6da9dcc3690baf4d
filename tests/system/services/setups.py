"""Writes set-up files whose service is ``counting_service`` under gunicorn."""

import json
import shlex
import shutil
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import psutil

from tests.system.testbed import PATIENCE_S

PYTHON = shlex.quote(sys.executable)
GUNICORN = f"{PYTHON} -m gunicorn --no-control-socket --workers 2 --bind 127.0.0.1:$PORT counting_service:app"
SHOP = f'[services.shop]\ncommand = {json.dumps(GUNICORN)}\nready = "/healthz"\nenv = {{ GREETING = "hello" }}\n'
SEED = '{"key":"seeded","val":"tea"}\n{"key":"brief","val":"soon gone","ttl":1}\n'


def write_setup(folder, keys, services=SHOP):
    """The file is in a folder of its own, so that its relative paths differ from those of the caller."""
    home = folder / "my app"
    home.mkdir(exist_ok=True)
    shutil.copy(Path(__file__).with_name("counting_service.py"), home)
    (home / "seed.jsonl").write_text(SEED)
    (home / "testbed.toml").write_text(f'import = "seed.jsonl"\n{keys}\n{services}')
    return home / "testbed.toml"


def processes_of(setup):
    """The living processes that run in the file's folder."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.cwd() == str(setup.parent) and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


def fetch(url, timeout_s=PATIENCE_S):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=timeout_s) as reply:
        return reply.read().decode()
