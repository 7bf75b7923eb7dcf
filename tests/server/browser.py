"""A headless Chromium, driven over the WebDriver protocol of its own chromedriver."""

from __future__ import annotations

import base64
import http.client
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.programs import require

_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",  # without it, Chromium asks its maker's hosts
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
)
_WAIT_S = 90.0  # backups run at low priority, which is slow on a busy machine


class Browser:
    """One tab. As a context manager, it ends both programs."""

    def __init__(self, profile: Path) -> None:
        require("chromium", "chromedriver")
        [self._port] = free_ports(1)
        self._driver = subprocess.Popen(
            ["chromedriver", f"--port={self._port}"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        flags = [*_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        options = {"browserName": "chrome", "goog:chromeOptions": {"args": flags}}
        self._path = ""
        try:
            self.until(lambda: self._request("GET", "/status")["ready"])
            session = self._request("POST", "/session", {"capabilities": {"alwaysMatch": options}})
        except BaseException:
            self._driver.kill()
            self._driver.wait()
            raise
        self._path = f"/session/{session['sessionId']}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._request("DELETE", "")
        self._driver.terminate()
        self._driver.wait(10)

    def _request(self, method: str, path: str, body: object = None) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)
        try:
            connection.request(method, self._path + path, None if body is None else json.dumps(body))
            reply = connection.getresponse()
            value = json.loads(reply.read())["value"]
        finally:
            connection.close()
        assert reply.status == 200, value
        return value

    @staticmethod
    def until(holds: Any) -> Any:
        """The first true result of this function."""

        def result() -> Any:
            try:
                return holds()
            except OSError:  # not listening yet
                return None

        return wait_until(result, timeout_s=_WAIT_S, every_s=0.05)

    def open(self, url: str) -> None:
        """Show this page."""
        self._request("POST", "/url", {"url": url})

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Minimize the window, which hides the page as a switch to another tab does."""
        rectangle = self._request("GET", "/window/rect")
        self._request("POST", "/window/minimize", {})
        try:
            yield
        finally:
            self._request("POST", "/window/rect", rectangle)

    def run(self, script: str, *values: object) -> Any:
        """What this function body returns in the page; it may return a promise."""
        return self._request("POST", "/execute/sync", {"script": script, "args": values})

    def wait(self, expression: str) -> Any:
        """The value of this expression in the page, once it is true."""
        try:
            return self.until(lambda: self.run(f"return {expression}"))
        except AssertionError as error:
            raise AssertionError(f"{expression} in: {self.run('return document.body.innerText')}") from error

    def _find(self, selector: str) -> str:
        element = self._request("POST", "/element", {"using": "css selector", "value": selector})
        return str(next(iter(element.values())))

    def click(self, selector: str) -> None:
        """Click where the middle of this element is, whatever lies there."""
        x, y = self.run(
            """const element = document.querySelector(arguments[0]);
            element.scrollIntoView({block: "center"});
            const box = element.getBoundingClientRect();
            return [box.x + box.width / 2, box.y + box.height / 2]""",
            selector,
        )
        for kind in ("mousePressed", "mouseReleased"):
            self._devtools("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def drag(self, selector: str, start: float, end: float) -> None:
        """Drag horizontally across this element, between two fractions of its width."""
        left, width, y = self.run(
            """const element = document.querySelector(arguments[0]);
            element.scrollIntoView({block: "center"});
            const box = element.getBoundingClientRect();
            return [box.x, box.width, box.y + box.height / 2]""",
            selector,
        )
        for kind, share in (("mousePressed", start), ("mouseMoved", end), ("mouseReleased", end)):
            x = left + share * width
            self._devtools("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def type(self, selector: str, text: str) -> None:
        """Type into an element. "\\ue007" is Enter."""
        self._request("POST", f"/element/{self._find(selector)}/value", {"text": text})

    def look(self, path: Path, width: int = 1200, height: int = 900, *, dark: bool = False) -> None:
        """Save a picture of the page."""
        self.resize(width, height)
        features = [{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}]
        self._devtools("Emulation.setEmulatedMedia", features=features)
        self.run("return new Promise(done => requestAnimationFrame(() => setTimeout(done, 1100)))")
        path.write_bytes(base64.b64decode(self._request("GET", "/screenshot")))

    def clipboard(self) -> str:
        """The text that was copied last."""
        self._devtools("Browser.grantPermissions", permissions=["clipboardReadWrite"])
        return str(self.run("return navigator.clipboard.readText()"))

    def resize(self, width: int, height: int) -> None:
        """Give the page this size, as on a telephone or on a wall."""
        self._devtools(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )

    def _devtools(self, command: str, **parameters: object) -> None:
        self._request("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})
