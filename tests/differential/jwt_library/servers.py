"""The issuers' key server and the protected application, both on loopback."""

import contextlib
import ipaddress
import json
import ssl
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from differential.jwt_library.issuers import Issuer
from differential.jwt_library.keys import private_key, sign_certificate
from differential.servers import BackgroundServer

PAYLOAD_HEADER = "x-payload"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        # A proxy does not read the body of a redirect.
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def respond(self, status: int, body: str, location: str = "") -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(body.encode())))
        if location:
            self.send_header("location", location)
        self.end_headers()
        self.wfile.write(body.encode())


def start_application() -> int:
    """Starts an application that responds with the claims that the proxy verified, and returns its port."""

    class ApplicationHandler(Handler):
        def do_GET(self) -> None:
            self.respond(200, self.headers.get(PAYLOAD_HEADER, ""))

    return BackgroundServer(ApplicationHandler).port


class KeyServer:
    """Serves `/<issuer>/keys?<step>` over HTTP and HTTPS. A step is `<status>-<form of the Location>`."""

    def __init__(self, seed: int, directory: Path) -> None:
        self._issuers: dict[int, Issuer] = {}
        self.certificate = directory / "issuer.crt"
        key, key_file = private_key(seed, "P-256", 4), directory / "issuer.key"
        names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
        self.certificate.write_bytes(sign_certificate(key, names).public_bytes(Encoding.PEM))
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        key_file.write_bytes(pem + self.certificate.read_bytes())
        respond = self._respond

        class KeyHandler(Handler):
            def do_GET(self) -> None:
                respond(self)

        self._ports = {
            "http": BackgroundServer(KeyHandler).port,
            "https": BackgroundServer(KeyHandler, tls=key_file).port,
        }

    def publish(self, issuer: Issuer) -> str:
        """Returns the issuer's `jwksUri`."""
        self._issuers[issuer.number] = issuer
        return f"{self._origin(issuer.source[0])}/{issuer.number}/keys?1"

    def _origin(self, scheme: str) -> str:
        return f"{scheme}://127.0.0.1:{self._ports[scheme]}"

    def _respond(self, request: Handler) -> None:
        path, _, step = request.path.partition("?")
        issuer = next((item for item in list(self._issuers.values()) if path == f"/{item.number}/keys"), None)
        if not issuer or not step.isdigit():
            return request.respond(404, "")
        if int(step) == len(issuer.source):
            return request.respond(200, json.dumps(issuer.key_set))
        status, form = issuer.source[int(step)].split("-")
        start = {
            "http": self._origin("http") + path,
            "https": self._origin("https") + path,
            "authority": f"//{request.headers['host']}{path}",
            "path": path,
            "relative": f"../{issuer.number}/./keys",
            "query": "",
        }
        request.respond(int(status), "moved", f"{start[form]}?{int(step) + 1}#keys")
