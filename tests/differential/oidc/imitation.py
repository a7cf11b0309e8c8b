"""An HTTPS server behind a firewall that requires `User-Agent`. It imitates identity providers."""

import json
import re
import ssl
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from differential.checks import eventually, list_findings
from differential.mesh import HOST_ADDRESS, allocate_port
from differential.oidc.site import Site, build_object

GUIDE = (Path(__file__).parents[3] / "docs/guides/oidc.md").read_text()
REDIRECT_URI = re.findall("redirect URI `(.*?)`", GUIDE)[0]


@dataclass
class Quirks:
    client_secret: str | None = None
    redirect_uri: str | None = None
    verification_key: str = "verification_uri"
    device_pkce: bool = False
    failing_polls: int = 0
    token_seconds: int = 0


@dataclass
class Request:
    source: str
    path: str
    authorization: str | None


class Imitation(ThreadingHTTPServer):
    def __init__(self, site: Site) -> None:
        self.port = allocate_port()
        super().__init__(("", self.port), Handler)
        self.site, self.quirks, self.key = site, Quirks(), ec.generate_private_key(ec.SECP256R1())
        self.requests: list[Request] = []
        self.started: dict[str, str] = {}
        site.url = f"https://{HOST_ADDRESS}:{self.port}"
        endpoints = ("jwks_uri", "authorization_endpoint", "device_authorization_endpoint", "token_endpoint")
        self.pages: dict[str, object] = {
            "/.well-known/openid-configuration": {"issuer": site.url} | {it: f"{site.url}/{it}" for it in endpoints},
            "/jwks_uri": {"keys": [jwt.algorithms.ECAlgorithm.to_jwk(self.key.public_key(), as_dict=True)]},
            "/device": "Done",
        }

        site.create_certificate()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(site.ca, site.key)
        self.socket = tls.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_bind(self) -> None:
        """Skips the base class's DNS lookup."""
        self.socket.bind(self.server_address)

    def start_region(self) -> None:
        site, login = self.site, {"clientId": "cli", "deviceFlow": True}
        site.start_registry()
        issuer = build_object("OidcIssuer", "id", url=site.url, caCertificates=site.ca.read_text(), **login)
        ann = build_object("OidcBinding", "ann", issuer="id", claims=[{"claim": "sub", "value": "ann"}], role="read")
        site.apply("eu", [issuer, ann])
        eventually("findings", lambda: list_findings(site, "oidc-issuer"), [])

    def sign(self, **claims: Any) -> str:
        return jwt.encode({"iss": self.site.url, "exp": time.time() + 3600} | claims, self.key, "ES256")

    def respond(self, path: str, form: dict[str, str]) -> tuple[int, object]:
        if path == "/authorization_endpoint":
            self.started = form
            if self.quirks.redirect_uri not in (None, form["redirect_uri"]):
                return 400, "unregistered redirect_uri"
            return 302, f"{form['redirect_uri']}?code=a&state={form['state']}"
        if path == "/device_authorization_endpoint":
            self.started = form
            if self.quirks.device_pkce != ("code_challenge" in form):
                return 400, {"error": "invalid_request"}
            codes = {"device_code": "a", "user_code": "B", "interval": 1}
            return 200, codes | {self.quirks.verification_key: f"{self.site.url}/device"}
        if path == "/token_endpoint":
            return self.issue_token(form)
        return (200, self.pages[path]) if path in self.pages else (404, {"reason": "NotFound", "code": 404})

    def issue_token(self, form: dict[str, str]) -> tuple[int, object]:
        time.sleep(self.quirks.token_seconds)
        if self.quirks.failing_polls:
            self.quirks.failing_polls -= 1
            return 503, {"error": "temporarily_unavailable"}
        if form.get("client_secret") != self.quirks.client_secret:
            return 401, {"error": "invalid_client"}
        if ("code_verifier" in form) != ("code_challenge" in self.started):
            return 400, {"error": "invalid_grant"}
        return 200, {"id_token": self.sign(sub="ann", aud="cli", nonce=self.started["nonce"])}


class Handler(BaseHTTPRequestHandler):
    server: Imitation

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers["Content-Length"] or 0)).decode(errors="replace")
        if not self.headers["User-Agent"]:
            return self.send_error(403)
        self.server.requests.append(Request(self.client_address[0], path, self.headers["Authorization"]))

        status, page = self.server.respond(path, dict(parse_qsl(query or form)))
        body = page if isinstance(page, str) else json.dumps(page)
        self.send_response(status)
        if status == 302:
            self.send_header("Location", body)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass
