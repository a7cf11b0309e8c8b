"""Starts Chromium, and controls it by the DevTools protocol."""

import base64
import contextlib
import itertools
import json
import ssl
from collections.abc import Iterator

from websockets.sync.client import ClientConnection, connect

from differential.edge.lab import SHOP, Lab
from differential.edge.objects import Json
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError, allocate_port, fetch_page, run_program

CHROMIUM_COMMAND = [
    "chromium",
    "--headless",
    # Chromium has no sandbox for root.
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--disable-component-update",
    # These cost a second of CPU for each window.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup",
    f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {SHOP}, EXCLUDE *.{SHOP}",
]


def trust_authority(lab: Lab) -> None:
    """Installs a policy that is visible only in the run's mount namespace."""
    settings = lab.directory / "chromium-settings"
    (settings / "policies/managed").mkdir(parents=True, exist_ok=True)
    root = base64.b64encode(ssl.PEM_cert_to_DER_cert(lab.authority.file.read_text())).decode()
    (settings / "policies/managed/roots.json").write_text(json.dumps({"CACertificates": [root]}))
    run_program("mount", "--bind", settings, "/etc/chromium")


class Chromium:
    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._ids = itertools.count(1)

    def call(self, method: str, session: str = "", **params: object) -> Json:
        request = {"id": next(self._ids), "method": method, "params": params}
        self._connection.send(json.dumps(request | ({"sessionId": session} if session else {})))
        while (response := json.loads(self._connection.recv(SETUP_TIMEOUT_SECONDS))).get("id") != request["id"]:
            pass
        result: Json = response.get("result", {})
        if error := response.get("error") or result.get("errorText") or result.get("exceptionDetails"):
            raise SetupError(f"Chromium: {method} {str(params)[:100]} failed: {error}")
        return result


@contextlib.contextmanager
def open_chromium(lab: Lab, *options: str) -> Iterator[Chromium]:
    trust_authority(lab)
    # Chromium aborts its requests when an address changes, as a link-local one does soon after the run starts.
    run_program("ip", "-6", "address", "flush", "scope", "link")
    port = allocate_port()
    options += (f"--remote-debugging-port={port}", f"--user-data-dir={lab.directory}/chromium-{port}")
    daemon = lab.start_program(f"chromium-{port}.html", port, "", *CHROMIUM_COMMAND, *options)
    url = json.loads(fetch_page(port, "/json/version")[1])["webSocketDebuggerUrl"]
    with connect(url, open_timeout=SETUP_TIMEOUT_SECONDS, ping_interval=None, max_size=None) as connection:
        yield Chromium(connection)
    lab.kill(daemon)
