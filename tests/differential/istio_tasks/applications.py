"""The servers behind and outside the mesh."""

import contextlib
import json
import select
import socket
import ssl
import threading
import time
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

from differential.servers import BackgroundServer


class Handler(BaseHTTPRequestHandler):
    """Responds with the request's headers. `/slow` takes 2 s, and `/hold` waits until the server is released."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Application

    def handle(self) -> None:
        with contextlib.suppress(OSError):  # Checks provoke resets and failed handshakes.
            super().handle()

    def do_GET(self) -> None:
        self.server.paths.append(self.path)
        if self.path == "/slow":
            time.sleep(2)
        if self.path == "/hold":
            self.server.released.wait()
        self.respond(200, {name.lower(): value for name, value in self.headers.items()})

    do_POST = do_GET

    def respond(self, status: int, body: object, headers: Mapping[str, str] = {}) -> None:
        content = json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"x-served-by": self.server.name, "content-length": str(len(content)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing: clients report what fails."""


class Application(BackgroundServer):
    """A server that names itself in each response, and records the paths that it got."""

    def __init__(
        self,
        name: str,
        host: str = "127.0.0.1",
        port: int = 0,
        tls: Path | None = None,
        handler: type[Handler] = Handler,
    ) -> None:
        self.name = name
        self.paths: list[str] = []
        self.released = threading.Event()
        super().__init__(handler, host, port, tls)

    def require_client_certificate(self, authority: Path) -> None:
        assert isinstance(self.socket, ssl.SSLSocket)
        self.socket.context.load_verify_locations(authority)
        self.socket.context.verify_mode = ssl.CERT_REQUIRED


class AuthorizerHandler(Handler):
    def do_GET(self) -> None:
        self.respond(200 if self.headers["x-badge"] == "valid" else 403, {}, {"x-badge-holder": "mira"})


class TunnelHandler(Handler):
    def do_CONNECT(self) -> None:
        self.server.paths.append(self.path)
        self.close_connection = True
        host, port = self.path.split(":")
        with socket.create_connection((host, int(port))) as target:
            self.send_response(200)
            self.end_headers()
            peers = {target: self.connection, self.connection: target}
            while True:
                for source in select.select(list(peers), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    peers[source].sendall(data)


class TokenIssuer:
    """Signs tokens and serves their key. `rule` is its item of `jwtRules`."""

    NAME = "login@shop.example"

    def __init__(self) -> None:
        self._key = rsa.generate_private_key(65537, 2048)
        keys = {"keys": [jwt.algorithms.RSAAlgorithm.to_jwk(self._key.public_key(), as_dict=True)]}

        class KeysHandler(Handler):
            def do_GET(self) -> None:
                self.respond(200, keys)

        port = Application("issuer", handler=KeysHandler).port
        self.rule = {"issuer": self.NAME, "jwksUri": f"http://127.0.0.1:{port}/keys"}

    def build_header(self, **claims: object) -> dict[str, str]:
        claims = {"iss": self.NAME, "sub": "mira", "exp": int(time.time()) + 86400, **claims}
        return {"authorization": f"Bearer {jwt.encode(claims, self._key, 'RS256')}"}
