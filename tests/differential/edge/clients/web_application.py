"""An HTTP/1.1 application with pages, event streams and WebSockets on one port."""

import gzip
import hashlib
import json
import random
from collections.abc import Iterable

from websockets.frames import DATA_OPCODES, Frame
from websockets.http11 import Request
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol

from differential.edge.certificates import KeyPair
from differential.edge.clients.feed import Feed
from differential.servers import BackgroundServer, HttpHandler


class WebHandler(HttpHandler):
    server: WebServer

    def respond(self) -> None:
        self.server.requests.append(f"{self.command} {self.path}")
        body = self.read_body()
        match self.path[1:].split("/"):
            case ["page"]:
                self.send(200, b'<link rel="icon" href="data:,"><body>', "Content-Type: text/html")
            case ["socket", mode]:
                self.serve_websocket(mode)
            case ["feed", _]:
                self.send_event_stream(self.server.feed.subscribe())
            case ["events"]:
                self.send_event_stream([b"after " + self.headers.get("Last-Event-ID", "none").encode()])
            case ["download", size]:
                self.send(200, random.Random(1).randbytes(int(size)))
            case ["gzip"]:
                self.send(200, gzip.compress(b"text " * 1000, mtime=0), "Content-Encoding: gzip")
            case ["echo"]:
                self.send(200, body, f"Content-Type: {self.headers['Content-Type']}")
            case ["status", status]:
                self.send(int(status), b"", "Location: /redirected")
            case ["login"]:
                self.send(200, b"", "Set-Cookie: a=1; HttpOnly", "Set-Cookie: b=2", *self.allow_origin())
            case ["cors"]:
                self.send(200, self.describe(body), *self.allow_origin())
            case _:
                self.send(200, self.describe(body), "Content-Type: text/plain")

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = respond

    def describe(self, body: bytes) -> bytes:
        """Replaces a form's boundary, which is random."""
        boundary = self.headers.get_boundary("BOUNDARY").encode()
        digest = hashlib.sha256(body.replace(boundary, b"BOUNDARY")).hexdigest()
        headers = {name.lower(): self.headers.get_all(name) for name in self.headers}
        request = {"request": f"{self.command} {self.path}", "headers": headers, "sha256": digest}
        return json.dumps(request).encode().replace(boundary, b"BOUNDARY")

    def allow_origin(self) -> list[str]:
        allowed = [f"Origin: {self.headers['Origin']}", "Credentials: true", "Methods: PUT", "Headers: authorization"]
        return [f"Access-Control-Allow-{line}" for line in allowed]

    def send_head(self, status: int, *lines: str) -> None:
        self.send_response(status)
        for line in ("Cache-Control: no-store", *lines):
            self.send_header(*line.split(": "))
        self.end_headers()

    def send(self, status: int, body: bytes, *lines: str) -> None:
        self.send_head(status, *lines, *([] if status in (204, 304) else [f"Content-Length: {len(body)}"]))
        if self.command != "HEAD":
            self.wfile.write(body)

    def send_event_stream(self, messages: Iterable[bytes]) -> None:
        self.send_head(200, "Content-Type: text/event-stream", "Transfer-Encoding: chunked")
        for number, message in enumerate(messages):
            event = b"retry: 10\nid: %d\ndata: %s\n\n" % (number, message)
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
        self.wfile.write(b"0\r\n\r\n")

    def serve_websocket(self, mode: str) -> None:
        """Sends the feed, or echoes. The `websockets` library judges the handshake."""
        self.close_connection = True
        protocol = ServerProtocol(subprotocols=[Subprotocol("chat")], max_size=None)

        def flush() -> bool:
            """Returns whether the connection stays open."""
            parts = protocol.data_to_send()
            self.wfile.write(b"".join(parts))
            return all(parts)

        lines = [self.requestline, *(f"{name}: {value}" for name, value in self.headers.items()), "", ""]
        protocol.receive_data("\r\n".join(lines).encode())
        [request] = protocol.events_received()
        assert isinstance(request, Request)
        protocol.send_response(protocol.accept(request))
        if not flush():
            return
        if mode == "feed":
            for message in self.server.feed.subscribe():
                protocol.send_text(message)
                flush()
            protocol.send_close(1000)
        while flush() and (data := self.rfile.read1(65536)):
            protocol.receive_data(data)
            for frame in protocol.events_received():
                if isinstance(frame, Frame) and frame.opcode in DATA_OPCODES:
                    protocol.send_frame(frame)


class WebServer(BackgroundServer):
    """`requests` has the method and path of each request that began."""

    def __init__(self, port: int, feed: Feed, tls: KeyPair | None = None) -> None:
        self.feed = feed
        self.requests: list[str] = []
        super().__init__(WebHandler, "0.0.0.0", port, tls.bundle if tls else None)

    def handle_error(self, request: object, client_address: object) -> None:
        """Prints nothing: checks cut streams on purpose, and clients report what fails."""
