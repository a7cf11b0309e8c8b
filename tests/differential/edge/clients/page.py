"""Chromium as a client. Its cases are in `page.js`."""

from pathlib import Path
from typing import Any

from differential.checks import expect
from differential.edge.chromium import Chromium
from differential.edge.clients.target import Stream, Target
from differential.edge.objects import Json
from differential.mesh import wait_until


class Page:
    """A tab with its own connections and cookies."""

    name = "Chromium"

    def __init__(self, browser: Chromium, target: Target) -> None:
        self.target, self._browser = target, browser
        self._context = browser.call("Target.createBrowserContext")
        tab = browser.call("Target.createTarget", url="about:blank", **self._context)
        self._session = browser.call("Target.attachToTarget", flatten=True, **tab)["sessionId"]
        browser.call("Page.navigate", self._session, url=f"{target.url}/page")
        wait_until("the page loads", lambda: self.evaluate("location.host && document.readyState") == "complete")
        protocol = self.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")
        expect(f"protocol of {target}", protocol, "h2" if target.transport.is_http2 else "http/1.1")
        self.evaluate(Path(__file__).with_suffix(".js").read_text())

    def evaluate(self, script: str) -> Any:
        options = {"expression": script, "awaitPromise": True, "returnByValue": True}
        return self._browser.call("Runtime.evaluate", self._session, **options)["result"].get("value")

    def run_cases(self, body_bytes: int) -> Json:
        return dict(self.evaluate(f"runCases(buildCases({body_bytes}))"))

    def run_grpc_web_cases(self) -> Json:
        return dict(self.evaluate("runCases(buildGrpcWebCases())"))

    def open_streams(self) -> None:
        self.evaluate("openStreams()")

    def read_streams(self) -> dict[str, Stream]:
        return {name: Stream(**stream) for name, stream in self.evaluate("streams").items()}

    def close(self) -> None:
        self._browser.call("Target.disposeBrowserContext", **self._context)
