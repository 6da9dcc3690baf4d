"""``python -m tests.pictures``: makes the manual's pictures anew, from real runs.

``live.png`` is the page of ``dkv-harness ui`` while the leader is cut off; ``report.png`` the report of a chaos run
that found a planted bug; ``locust.png`` Locust's page after the leader was killed. It needs Chromium, and takes some
minutes.
"""

import argparse
import asyncio
import io
import json
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from PIL import Image

from dkv.client import Client
from dkv.errors import DkvError, VerdictExit
from tests.browser import browser, program
from tests.zoo.mutants import MUTANTS

ROOT = Path(__file__).resolve().parent.parent
PICTURES = ROOT / "dkv" / "docs" / "pictures"
WIDTH, HEIGHT, SCALE = 900, 1000, 2
"""In pixels of CSS: a README is shown about 840 wide, so its text stays readable; ``SCALE`` for dense screens."""
COLOURS = 256
"""All that a palette holds, which is enough for these pages and makes the file a third as large."""
BYTES_MAX = 300_000

MUTANT = "stale-leader-read"
SEEDS_MAX = 10
"""A run finds the bug nearly always; one in which a fault did not fire makes a worse example, and the next is taken."""
CHAOS_S, RATE = 40.0, 60
"""Fewer operations a second than usual: a busy machine manages them too, and the report has nothing to excuse."""
VERB_S = 240.0

CLIENTS, PAUSE_S = 16, 0.02
BEFORE_S = 15.0
"""How long the cluster is shown whole, before its leader is cut off."""

CARD = "[...document.querySelectorAll('.card')].find(card => card.textContent.startsWith('{}'))"
CUT_OFF = """(() => {
  const next = document.querySelector('.card.leads bdi')?.textContent;
  const former = [...document.querySelectorAll('.card')].find(card => card.textContent.startsWith('LEADER'));
  return next && next !== 'LEADER' && former.textContent.includes('gossip: failed')
    && /commits [1-9]/.test(document.querySelector('#answer').textContent);
})()"""
"""Another leads, gossip has given the former leader up, and clients write again."""
BUTTON = "[...document.querySelectorAll('#buttons button')].find(button => button.textContent.startsWith('{}'))"

LOCUST_WIDTH = 1200
"""The narrowest window that shows the whole chart."""
LOCUST_PORT, STEP_S = 8089, 7.0
START = "document.querySelector('button[type=submit]')"
EVENTS = "document.querySelector('#dkv-events')"
"""The last part of Locust's page."""


def main() -> int:
    """Exit code 2 if there is no browser, or no good run."""
    parser = argparse.ArgumentParser(prog="python -m tests.pictures", description=__doc__)
    parser.add_argument("--out", type=Path, default=PICTURES, metavar="DIRECTORY")
    parser.add_argument("--only", choices=MAKERS)
    parser.add_argument("--port-offset", type=int, default=0, help="as of `dkv-harness up`")
    arguments = parser.parse_args()
    out: Path = arguments.out
    command = program()
    if command is None:
        print(
            "No browser was found, so no picture was made. Install Chromium or Chrome, and try again.", file=sys.stderr
        )
        return 2
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="dkv-pictures-") as folder:
        try:
            for name in [arguments.only] if arguments.only else MAKERS:
                save(out / f"{name}.png", asyncio.run(MAKERS[name](command, Path(folder), arguments.port_offset)))
        except RuntimeError as error:
            print(f"The pictures are not complete: {error}", file=sys.stderr)
            return 2
    return 0


def save(path: Path, png: bytes) -> None:
    """With a palette, and as small as PNG gets."""
    image = Image.open(io.BytesIO(png)).convert("RGB")
    palette = image.quantize(COLOURS, Image.Quantize.MAXCOVERAGE, kmeans=1, dither=Image.Dither.NONE)
    palette.save(path, optimize=True)
    size = path.stat().st_size
    print(f"{path}: {image.width} x {image.height}, {size / 1000:.0f} KB")
    if size > BYTES_MAX:
        raise RuntimeError(f"{path.name} has {size} bytes, and a README should load fast: {BYTES_MAX} are allowed")


def harness(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """A verb, run in ``folder``, so that the pages show the command lines of a person in a checkout."""
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'harness'}"}
    environment.pop("DKV_RUN_DIR", None)
    command = [sys.executable, "-m", "dkv_harness", *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=VERB_S)


async def live(command: str, folder: Path, port_offset: int) -> bytes:
    """Five nodes under load, whose leader was cut off from the others."""
    up = harness(folder, "up", "5", "-d", "--port-offset", str(port_offset))
    if up.returncode:
        raise RuntimeError(up.stdout + up.stderr)
    roster = json.loads((folder / ".dkv" / "cluster.json").read_bytes())
    try:
        with traffic([node["rest"] for node in roster["nodes"]]), served(folder) as url:
            async with browser(command) as page:
                await page.open(WIDTH, HEIGHT, scale=SCALE)
                await page.visit(url, "document.querySelectorAll('.card').length === 5")
                await asyncio.sleep(BEFORE_S)
                leader = await page.evaluate("document.querySelector('.card.leads bdi').textContent")
                await page.evaluate(f"{CARD.format(leader)}.click()")
                await page.evaluate(f"{BUTTON.format('isolate')}.click()")
                await page.until(CUT_OFF.replace("LEADER", leader), VERB_S)
                await asyncio.sleep(STEP_S)  # The chart shows that the throughput has returned.
                return await page.picture("document.querySelector('#links').getBoundingClientRect().bottom + 24")
    finally:
        down = harness(folder, "down")
        if down.returncode:  # its nodes would go on for ever, in a folder that is gone
            print(f"{down.stdout}{down.stderr}\nThe cluster still runs: end {folder}'s supervisor", file=sys.stderr)


@contextmanager
def served(folder: Path) -> Iterator[str]:
    """``dkv-harness ui``: its address."""
    command = [sys.executable, "-m", "dkv_harness", "-o", "json", "ui"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield json.loads(process.stdout.readline())["url"]
        finally:
            process.terminate()


@contextmanager
def traffic(nodes: list[str]) -> Iterator[None]:
    """Some clients that read and write, so that there is something to see."""
    over = threading.Event()

    def run(number: int) -> None:
        with Client(nodes) as client:
            while not over.is_set():
                try:
                    client.set(f"key-{number}", str(time.time()))
                    client.get(
                        f"key-{number}", level="weak"
                    )  # from the leader: else some would go on asking who is cut off
                except DkvError:
                    pass  # the cluster is being broken: the page tells of it
                over.wait(PAUSE_S)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(CLIENTS)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        over.set()
        for thread in threads:
            thread.join()


async def report(command: str, folder: Path, port_offset: int) -> bytes:
    """The first run that found the bug with every assumption kept."""
    mutant = MUTANTS[MUTANT]
    for seed in range(1, SEEDS_MAX + 1):
        run = Path("runs") / f"{MUTANT}-{seed}"
        options = {"nodes": mutant.nodes, "time": CHAOS_S, "rate": RATE, "seed": seed, "faults": mutant.faults}
        words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        words += ["--port-offset", str(port_offset)]
        node = f"{shlex.quote(sys.executable)} -m tests.zoo.node --mutant {MUTANT} serve"
        done = harness(folder, "chaos", "--node-command", node, "--out", str(run), *words)
        broken = [line for line in done.stdout.splitlines() if "did not hold" in line]
        if done.returncode == VerdictExit.INVALID and not broken:
            break
        print(f"seed {seed} makes no picture: exit code {done.returncode}; {' '.join(' '.join(broken).split())}")
    else:
        raise RuntimeError(f"none of {SEEDS_MAX} runs found {MUTANT} with every assumption kept")
    async with browser(command) as page:
        await page.open(WIDTH, HEIGHT, scale=SCALE)
        await page.visit((folder / run / "report.html").as_uri(), "document.querySelector('.story')")
        return await page.picture("document.querySelector('.story').getBoundingClientRect().bottom + 28")


async def locust(command: str, folder: Path, port_offset: int) -> bytes:
    """The steps of the first load test. It has figures, so it runs the programs on PATH, in their installed form."""

    def typed(*words: str) -> str:
        done = subprocess.run(["dkv-harness", *words], cwd=folder, capture_output=True, text=True, timeout=VERB_S)
        if done.returncode:
            raise RuntimeError(done.stdout + done.stderr)
        return done.stdout.strip()

    folder, port = Path(tempfile.mkdtemp(dir=folder)), LOCUST_PORT + port_offset
    try:
        typed("up", "5", "-d", "--port-offset", str(port_offset))
        with locusts_page(folder, typed("loadtests"), port):
            async with browser(command) as page:
                await page.open(LOCUST_WIDTH, HEIGHT, scale=1.5)
                await page.visit(f"http://127.0.0.1:{port}", START)
                await page.evaluate(f"{START}.click()")
                await page.until(EVENTS, VERB_S)
                for words in (("kill", "leader"), ("start", "all")):
                    await asyncio.sleep(STEP_S)
                    typed(*words)
                await asyncio.sleep(STEP_S)
                return await page.picture(f"{EVENTS}.getBoundingClientRect().bottom + scrollY + 12")
    finally:
        typed("down")


@contextmanager
def locusts_page(folder: Path, locustfile: str, port: int) -> Iterator[None]:
    """Locust, from when its page answers."""
    command = ["locust", "-f", locustfile, "--web-port", str(port)]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until_s = time.monotonic() + VERB_S
            while process.poll() is None and time.monotonic() < until_s:
                with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.1)
            else:
                raise RuntimeError(f"`{shlex.join(command)}` served no page")
            yield
        finally:
            process.terminate()


MAKERS = {"live": live, "report": report, "locust": locust}


if __name__ == "__main__":
    sys.exit(main())
