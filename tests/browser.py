"""A headless Chromium, spoken to by its DevTools protocol: for pictures of our pages and tests of their scripts."""

import asyncio
import base64
import json
import os
import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome")
START_S = 60.0
"""A first start on a busy machine takes ten seconds."""
ANSWER_S = 30.0
LOOK_S = 0.05
SCREENS = ((1440, 800), (1024, 768))
SETTLED_JS = "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() => done(true))))"
OVERLAPS_JS = """(() => {
  const SLACK = 1; // for rounding
  const found = [];
  document.querySelectorAll('details').forEach(details => { details.open = true; });
  const visibleSides = (box, element, cell) => {
    let { left, right } = box;
    for (; cell.contains(element); element = element.parentElement) {
      if (getComputedStyle(element).overflowX === 'visible') continue;
      const clip = element.getBoundingClientRect();
      [left, right] = [Math.max(left, clip.left), Math.min(right, clip.right)];
    }
    return { left, right };
  };
  for (const table of document.querySelectorAll('table')) {
    const lines = [];
    const walker = document.createTreeWalker(table, NodeFilter.SHOW_TEXT);
    for (let node; (node = walker.nextNode()); ) {
      const cell = node.parentElement.closest('td, th');
      const isShown = node.parentElement.checkVisibility({ visibilityProperty: true, opacityProperty: true });
      if (!cell || !isShown || !node.data.trim()) continue;
      const range = document.createRange();
      range.selectNodeContents(node);
      for (const box of range.getClientRects()) {
        const { left, right } = visibleSides(box, node.parentElement, cell);
        const padding = box.height / 4; // A line's box is higher than its letters.
        if (right > left) lines.push({ cell, left, right, top: box.top + padding, bottom: box.bottom - padding });
      }
    }
    lines.forEach((one, place) => {
      const own = one.cell.getBoundingClientRect();
      const text = one.cell.innerText;
      if (one.left < own.left - SLACK || one.right > own.right + SLACK) found.push(`${text} leaves its cell`);
      for (const other of lines.slice(place + 1)) {
        const width = Math.min(one.right, other.right) - Math.max(one.left, other.left);
        const height = Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top);
        const isCovered = one.cell !== other.cell && width > SLACK && height > SLACK;
        if (isCovered) found.push(`${text} covers ${other.cell.innerText}`);
      }
    });
  }
  return [...new Set(found)];
})()"""


def program() -> str | None:
    """Which browser there is; None: none."""
    return next((found for name in PROGRAMS if (found := shutil.which(name))), None)


class Page:
    """One tab. What its scripts complain of is kept in ``complaints``."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._session: str | None = None
        self._last = 0
        self.complaints: list[str] = []

    async def open(self, width: int, height: int, *, scale: float = 1.0, dark: bool = False) -> None:
        """An empty tab of that size, in pixels of CSS, and of that colour scheme."""
        target = await self._call("Target.createTarget", url="about:blank")
        attached = await self._call("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            await self._call(f"{domain}.enable")
        await self.resize(width, height, scale)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self._call("Emulation.setEmulatedMedia", features=[scheme])

    async def resize(self, width: int, height: int, scale: float = 1.0) -> None:
        await self._call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=False
        )

    async def overlaps(self) -> list[str]:
        """The texts in tables that cover another or leave their cells, at each of SCREENS. It resizes the tab."""
        found = []
        for width, height in SCREENS:
            await self.resize(width, height)
            found += [f"at {width} px: {text}" for text in await self.evaluate(OVERLAPS_JS)]
        return found

    async def visit(self, url: str, ready: str) -> None:
        """Load ``url`` and wait until the expression ``ready`` is true there."""
        await self._call("Page.navigate", url=url)
        await self.until(ready)

    async def evaluate(self, expression: str) -> Any:
        """What a JavaScript expression comes to; a promise is waited for."""
        found = await self._call(
            "Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True, userGesture=True
        )
        if "exceptionDetails" in found:
            raise RuntimeError(f"{expression}: {_sentence(found['exceptionDetails'])}")
        return found["result"].get("value")

    async def until(self, expression: str, timeout_s: float = ANSWER_S) -> None:
        """Wait until the expression is true. Raises ``TimeoutError``."""
        async with asyncio.timeout(timeout_s):
            while not await self.evaluate(f"Boolean({expression})"):  # noqa: ASYNC110 - the page has no event for us
                await asyncio.sleep(LOOK_S)

    async def move_pointer(self, x: float, y: float) -> None:
        await self._call("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)

    async def click_at(self, x: float, y: float) -> None:
        """Press and release the left mouse button there."""
        for kind in ("mousePressed", "mouseReleased"):
            await self._call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    async def picture(self, bottom: str = "document.documentElement.scrollHeight") -> bytes:
        """A PNG of the page in its full width, from the top down to the expression ``bottom``, in pixels of CSS."""
        await self.evaluate(SETTLED_JS)
        width, height = await self.evaluate(f"[innerWidth, Math.ceil({bottom})]")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        shot = await self._call("Page.captureScreenshot", format="png", clip=clip, captureBeyondViewport=True)
        return base64.b64decode(shot["data"])

    async def _call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._last += 1
        request = {"id": self._last, "method": method, "params": parameters}
        await self._socket.send_json(request if self._session is None else {**request, "sessionId": self._session})
        async with asyncio.timeout(ANSWER_S):
            while True:
                message = json.loads(await self._socket.receive_str())
                self._listen(message)
                if message.get("id") == self._last:
                    if "error" in message:
                        raise RuntimeError(f"{method}: {message['error']['message']}")
                    answer: dict[str, Any] = message["result"]
                    return answer

    def _listen(self, message: dict[str, Any]) -> None:
        told = message.get("params", {})
        if message.get("method") == "Runtime.exceptionThrown":
            self.complaints.append(_sentence(told["exceptionDetails"]))
        elif message.get("method") == "Log.entryAdded" and told["entry"]["level"] == "error":
            self.complaints.append(f"{told['entry']['text']} {told['entry'].get('url', '')}".strip())


def _sentence(details: dict[str, Any]) -> str:
    return str(details.get("exception", {}).get("description") or details["text"])


@asynccontextmanager
async def browser(command: str) -> AsyncIterator[Page]:
    """A browser of its own, with an empty profile, that ends with the block."""
    with tempfile.TemporaryDirectory(prefix="dkv-browser-", ignore_cleanup_errors=True) as profile:
        options = ["--headless", "--disable-gpu", "--hide-scrollbars", "--no-first-run", "--disable-extensions"]
        options += ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
        options += ["--remote-debugging-port=0", f"--user-data-dir={profile}"]
        if os.geteuid() == 0:  # Chromium's own sandbox does not work for root
            options.append("--no-sandbox")
        log = Path(profile) / "output"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                command, *options, "about:blank", stdout=output, stderr=output
            )
        try:
            async with asyncio.timeout(START_S):
                address = await _address(Path(profile) / "DevToolsActivePort", log, process)
            async with aiohttp.ClientSession() as session, session.ws_connect(address, max_msg_size=0) as socket:
                yield Page(socket)
        finally:
            with suppress(ProcessLookupError):
                process.terminate()
            await process.wait()


async def _address(told: Path, log: Path, process: asyncio.subprocess.Process) -> str:
    """From the file in which the browser says it. Skips the test if the browser cannot make its sandbox."""
    while process.returncode is None:
        if len(lines := _lines(told)) == 2:
            return f"ws://127.0.0.1:{lines[0]}{lines[1]}"
        await asyncio.sleep(LOOK_S)
    said = "\n".join(_lines(log))
    if "No usable sandbox" in said:
        pytest.skip("Chromium needs user namespaces, or its sandbox program (Debian: chromium-sandbox)")
    raise RuntimeError(f"the browser ended before it listened:\n{said}")


def _lines(told: Path) -> list[str]:
    try:
        return told.read_text().splitlines()
    except FileNotFoundError:
        return []
