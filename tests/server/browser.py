"""A headless Chromium for the tests of the web console, driven through chromedriver's WebDriver API.

A test opens a page, acts with `click` and `type`, and checks the page with JavaScript: `run` evaluates a
script once, and `wait` repeats an expression until it is true.
"""

import base64
import http.client
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.programs import require

ENTER = "\ue007"  # WebDriver's code for the key
REBOUND_NAME = "stranger.example"
"""The browser resolves this name to loopback, as after DNS rebinding."""
_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",  # without it, Chromium contacts Google's hosts
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    f"--host-resolver-rules=MAP {REBOUND_NAME} 127.0.0.1",
)
_WAIT_S = 90.0  # backups run at low priority, which is slow on a busy machine


class Browser:
    """One browser tab. Leaving its `with` block ends Chromium and chromedriver."""

    def __init__(self, profile: Path) -> None:
        require("chromium", "chromedriver")
        [self._port] = free_ports(1)
        # The driver may be stopped before it has deleted its files. `profile` is too long for its sockets.
        self._temporary = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self._driver = subprocess.Popen(
            ["chromedriver", f"--port={self._port}"],
            env=os.environ | {"TMPDIR": self._temporary.name},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

        flags = [*_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        options = {
            "browserName": "chrome",
            "acceptInsecureCerts": True,  # The tests' own authority has signed their certificates.
            "goog:chromeOptions": {"args": flags},
        }
        self._path = ""
        try:
            self.until(lambda: self._request("GET", "/status")["ready"])
            session = self._request("POST", "/session", {"capabilities": {"alwaysMatch": options}})
        except BaseException:
            self._driver.kill()
            self._driver.wait()
            self._temporary.cleanup()
            raise
        self._path = f"/session/{session['sessionId']}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._request("DELETE", "")
        self._driver.terminate()
        self._driver.wait(10)
        self._temporary.cleanup()

    def _request(self, method: str, path: str, body: object = None) -> Any:
        """Send one WebDriver command, assert that it succeeds, and return its value."""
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
        """Poll a function, and return its first true result. An OSError counts as false."""

        def result() -> Any:
            try:
                return holds()
            except OSError:  # not listening yet
                return None

        return wait_until(result, timeout_s=_WAIT_S, every_s=0.05)

    def open(self, url: str) -> None:
        """Show this page."""
        self._request("POST", "/url", {"url": url})

    def reload(self) -> None:
        """Press the browser's button Reload."""
        self._request("POST", "/refresh", {})

    def back(self) -> None:
        """Press the browser's button Back. This may return before the step is made."""
        # WebDriver's own command counts from the entry that the browser's process knows, which under load
        # may not yet be the one that the page has just added.
        self.run("history.back()")

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Minimize the window, which hides the page as a switch to another tab does."""
        rectangle = self._request("GET", "/window/rect")
        self._request("POST", "/window/minimize", {})
        self.wait("document.hidden")
        try:
            yield
        finally:
            self._request("POST", "/window/rect", rectangle)

    @contextmanager
    def ignoring_content_policy(self) -> Iterator[None]:
        """Ignore the Content-Security-Policy of the pages that are opened in the block."""
        self._devtools("Page.setBypassCSP", enabled=True)
        try:
            yield
        finally:
            self._devtools("Page.setBypassCSP", enabled=False)

    @contextmanager
    def blocking(self, path: str) -> Iterator[None]:
        """Let all requests for this path fail in the block."""
        self._devtools("Network.enable")
        self._devtools("Network.setBlockedURLs", urls=[f"*{path}"])
        try:
            yield
        finally:
            self._devtools("Network.setBlockedURLs", urls=[])
            self._devtools("Network.disable")

    def run(self, script: str, *values: object) -> Any:
        """Run a JavaScript function body in the page, and return its result. A promise is awaited."""
        return self._request("POST", "/execute/sync", {"script": script, "args": values})

    def wait(self, expression: str) -> Any:
        """Wait until a JavaScript expression is true, and return its value. A timeout shows the page."""
        try:
            return self.until(lambda: self.run(f"return {expression}"))
        except AssertionError as error:
            raise AssertionError(f"{expression} in: {self.run('return document.body.innerText')}") from error

    def _find(self, selector: str) -> str:
        """Return WebDriver's id of the first element that matches a CSS selector."""
        element = self._request("POST", "/element", {"using": "css selector", "value": selector})
        return str(next(iter(element.values())))

    def click(self, selector: str) -> None:
        """Click at the center of an element. As for a user, anything that covers it gets the click."""
        # The browser finds the target of a click in the last frame that it has drawn, so wait for one.
        x, y = self.run(
            """const find = () => document.querySelector(arguments[0]);
            const frame = () => new Promise(requestAnimationFrame);
            find().scrollIntoView({block: "center"});
            return frame().then(frame).then(() => {
              const box = find().getBoundingClientRect();
              return [box.x + box.width / 2, box.y + box.height / 2];
            })""",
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
        for kind, fraction in (("mousePressed", start), ("mouseMoved", end), ("mouseReleased", end)):
            x = left + fraction * width
            self._devtools("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def type(self, selector: str, text: str) -> None:
        """Type into an element. "\\ue007" is Enter."""
        self._request("POST", f"/element/{self._find(selector)}/value", {"text": text})

    def press(self, keys: str) -> None:
        """Press keys, which go to the element that has the focus."""
        strokes = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self._request("POST", "/actions", {"actions": [{"type": "key", "id": "keys", "actions": strokes}]})

    def look(self, path: Path, width: int = 1200, height: int = 900, *, dark: bool = False) -> None:
        """Save a screenshot of the page, at this size and in the light or dark color scheme."""
        self.resize(width, height)
        features = [{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}]
        self._devtools("Emulation.setEmulatedMedia", features=features)
        self.run("return new Promise(done => requestAnimationFrame(() => setTimeout(done, 1100)))")
        path.write_bytes(base64.b64decode(self._request("GET", "/screenshot")))

    def page_errors(self) -> list[str]:
        """Return the uncaught errors of scripts since the last call, also of pages that are gone."""
        entries = self._request("POST", "/se/log", {"type": "browser"})
        return [entry["message"] for entry in entries if entry["source"] == "javascript"]

    def is_in_sight(self, selector: str) -> bool:
        """Return whether the whole element is within the window, as it is scrolled now."""
        return bool(
            self.run(
                """const {top, left, bottom, right, height} =
                  document.querySelector(arguments[0]).getBoundingClientRect();
                const overhang = Math.max(-top, -left, bottom - innerHeight, right - innerWidth);
                return height > 0 && overhang < 1""",
                selector,
            )
        )

    def is_dimmed(self, selector: str) -> bool:
        """Return whether an element, or one that contains it, is partly transparent."""
        return bool(
            self.run(
                """const isDimmed = (element) =>
                  element && (getComputedStyle(element).opacity < 1 || isDimmed(element.parentElement));
                return isDimmed(document.querySelector(arguments[0]))""",
                selector,
            )
        )

    def clipboard(self) -> str:
        """Return the text that was copied last."""
        self._devtools("Browser.grantPermissions", permissions=["clipboardReadWrite"])
        return str(self.run("return navigator.clipboard.readText()"))

    def resize(self, width: int, height: int) -> None:
        """Set the size of the viewport, in pixels."""
        self._devtools(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )

    def _devtools(self, command: str, **parameters: object) -> None:
        """Send a command of the Chrome DevTools protocol."""
        self._request("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})


def texts(browser, selector):
    """Return the text of each element that matches a CSS selector."""
    return browser.run("return [...document.querySelectorAll(arguments[0])].map(e => e.innerText)", selector)
