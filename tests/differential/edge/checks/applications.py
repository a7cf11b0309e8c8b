"""Servers that run in threads of the suite."""

import contextlib
import hashlib
import json
import threading

from websockets.sync.server import ServerConnection, serve

from differential.edge.certificates import KeyPair
from differential.edge.lab import BLOG
from differential.mesh import allocate_port
from differential.servers import BackgroundServer, HttpHandler

# For a browser: a page that loads a script from another host, and the script.
FILES = {
    "/page.html": ("text/html", f'<p id="result">waiting</p><script src="https://{BLOG}/script.js"></script>'),
    "/script.js": ("text/javascript", 'document.getElementById("result").textContent = "loaded from ROUTE"'),
}
SESSION_COOKIES = ["session=renewed", "csrf=renewed"]


class DescribingHandler(HttpHandler):
    """Responds with the request as JSON, including the headers that proxies add."""

    def describe(self) -> None:
        assert isinstance(self.server, DescribingServer)
        try:
            digest = hashlib.sha256(self.read_body()).hexdigest()
        except ValueError:
            self.close_connection = True
            return
        # `self.path` has lost repeated leading slashes.
        target = self.requestline.split()[1]
        self.server.targets.append(target)
        headers = {name.lower(): ", ".join(self.headers.get_all(name, [])) for name in self.headers}
        kind, text = "application/json", json.dumps({"target": target, "headers": headers, "sha256": digest})
        if target in FILES:
            kind, text = FILES[target][0], FILES[target][1].replace("ROUTE", headers["x-route"])
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(text.encode())

    do_GET = do_HEAD = do_OPTIONS = do_POST = describe


class DescribingServer(BackgroundServer):
    """`targets` lists the requests that arrived whole."""

    def __init__(self, address: str = "127.0.0.1", tls: KeyPair | None = None) -> None:
        self.targets: list[str] = []
        super().__init__(DescribingHandler, address, tls=tls.bundle if tls else None)

    def handle_error(self, request: object, client_address: object) -> None:
        """Prints nothing: h2spec and testssl.sh abandon many requests, and clients report what fails."""


class LoginHandler(HttpHandler):
    """Denies `/deny/N` with a page of N bytes, and allows other paths."""

    def do_GET(self) -> None:
        size = int(self.path.partition("/deny/")[2] or 0)
        self.send_response(401 if size else 200)
        for cookie in SESSION_COOKIES:
            self.send_header("Set-Cookie", cookie)
        self.send_header("X-User", "member")
        self.send_header("Content-Length", str(size))
        self.send_header("Connection", "close")
        self.end_headers()
        # The ingress stops reading a page that is too large.
        with contextlib.suppress(ConnectionError):
            self.wfile.write(b"#" * size)


class StallingHandler(HttpHandler):
    """Sends half of the body for a path that ends in `/stall`, and keeps the connection open."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"#" if self.path.endswith("/stall") else b"##")


def start_login_service() -> int:
    return BackgroundServer(LoginHandler).port


def start_websocket_echo() -> int:
    def echo(connection: ServerConnection) -> None:
        for message in connection:
            connection.send(message)

    port = allocate_port()
    threading.Thread(target=serve(echo, "127.0.0.1", port).serve_forever, daemon=True).start()
    return port
