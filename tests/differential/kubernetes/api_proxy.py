"""Injects faults between pods and the API server. Kubernetes' own programs and the scenarios do not pass through it."""

import contextlib
import http.client
import json
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Literal

from differential.kubernetes.api import API_PORT, Object
from differential.kubernetes.control_plane import API_SERVICE_ADDRESS
from differential.mesh import HOST_ADDRESS, SetupError, run_program

Fault = Literal["errors", "slow", "expired", "silent"]

PORT = 6444
DELAY_SECONDS = 5
ERRORS = ((500, "InternalError"), (503, "ServiceUnavailable"), (429, "TooManyRequests"), (504, "Timeout"))
# Comes before kube-proxy's rules.
REDIRECTION = f"""table ip api-proxy {{
    chain prerouting {{
        type nat hook prerouting priority -110
        ip daddr {API_SERVICE_ADDRESS} tcp dport 443 dnat to {HOST_ADDRESS}:{PORT}
    }}
}}
"""


def build_status(code: int, reason: str) -> Object:
    return {"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": ""}


class ApiProxy(ThreadingTCPServer):
    """Must start before the pods, whose open connections it cannot take over."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, certificate: Path) -> None:
        super().__init__((HOST_ADDRESS, PORT), ApiRequestHandler)
        self.fault: Fault | None = None
        self.affected_requests = 0
        self.watches: set[socket.socket] = set()
        self.client_tls = ssl.create_default_context(cafile=certificate)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate, certificate.with_suffix(".key"))
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        run_program("nft", "--file", "-", input=REDIRECTION)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    @contextlib.contextmanager
    def inject(self, fault: Fault) -> Iterator[None]:
        """Also ends the open watches, so that the fault reaches all of them."""
        self.fault, self.affected_requests = fault, 0
        for watch in self.watches.copy():
            with contextlib.suppress(OSError):
                watch.shutdown(socket.SHUT_RDWR)
        try:
            yield
        finally:
            self.fault = None
        if not self.affected_requests:
            raise SetupError(f"the fault `{fault}` affected no API request")


class ApiRequestHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: ApiProxy

    def handle(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            super().handle()

    def _respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_watch = "watch=true" in self.path
        fault = None if self.server.fault == "expired" and not is_watch else self.server.fault
        self.server.affected_requests += bool(fault)
        if fault == "errors":
            code, reason = ERRORS[self.server.affected_requests % len(ERRORS)]
            self._send_object(code, build_status(code, reason))
        elif fault == "silent" and not is_watch:
            # Never responds. The watches expire, so their lists end up here.
            self.rfile.read()
        elif fault in ("expired", "silent"):
            self._send_object(200, {"type": "ERROR", "object": build_status(410, "Expired")})
        else:
            time.sleep(DELAY_SECONDS if fault == "slow" else 0)
            self._forward(body, is_watch)
        self._send_chunk(b"")

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _respond

    def _forward(self, body: bytes, is_watch: bool) -> None:
        upstream = http.client.HTTPSConnection(HOST_ADDRESS, API_PORT, context=self.server.client_tls)
        with contextlib.closing(upstream), contextlib.ExitStack() as cleanup:
            headers = {name: value for name, value in self.headers.items() if name.lower() != "accept-encoding"}
            upstream.request(self.command, self.path, body, headers)
            if is_watch:
                self.server.watches.add(upstream.sock)
                cleanup.callback(self.server.watches.discard, upstream.sock)
            response = upstream.getresponse()
            self._send_head(response.status)
            while chunk := response.read1(65536):
                self._send_chunk(chunk)

    def _send_object(self, status: int, body: Object) -> None:
        self._send_head(status)
        self._send_chunk(json.dumps(body).encode() + b"\n")

    def _send_head(self, status: int) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()

    def _send_chunk(self, chunk: bytes) -> None:
        self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
