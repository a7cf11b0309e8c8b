"""Servers built on real libraries. Run one with `python -m differential.servers KIND PORT`."""

import contextlib
import hashlib
import json
import socketserver
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]
from websockets.exceptions import ConnectionClosed
from websockets.sync.server import ServerConnection, serve
from websockets.typing import Subprotocol

from differential.mesh import allocate_port

# What the proxies add, and what describes one connection. See docs/reference/differences.md.
PROXY_HEADERS = {"x-forwarded-client-cert", "x-isthmus-hops", "x-request-id"}
HOP_HEADERS = {"connection", "proxy-connection", "keep-alive", "te", "transfer-encoding", "upgrade", "http2-settings"}


class HttpHandler(BaseHTTPRequestHandler):
    """`/events/ID` sends an event for each request to `/next/ID`, until `/end/ID`. Other paths describe the request."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    streams: dict[str, tuple[threading.Semaphore, threading.Event]] = {}

    def respond(self) -> None:
        body = self.read_body()
        action, _, name = self.path[1:].partition("/")
        if action == "events":
            self.send_events(name)
            return
        if action in ("next", "end"):
            wanted, ended = self.streams[name]
            if action == "end":
                ended.set()
            wanted.release()
        headers = [pair for pair in self.headers.items() if pair[0].lower() not in PROXY_HEADERS | HOP_HEADERS]
        seen = {"request": f"{self.command} {self.path}", "headers": headers, "body": hashlib.sha256(body).hexdigest()}
        content = body if action == "echo" else json.dumps(seen).encode()
        self.send_response(int(name) if action == "status" else 200)
        self.send_header("Location", "/redirected")
        self.send_header("Set-Cookie", "a=1")
        self.send_header("Set-Cookie", "b=2")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = respond

    def read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding", "").lower() != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size))
            self.rfile.readline()
        self.rfile.readline()
        return b"".join(chunks)

    def send_events(self, name: str) -> None:
        wanted, ended = self.streams[name] = threading.Semaphore(0), threading.Event()
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        number = 0
        while wanted.acquire() and not ended.is_set():
            event = b"data: %d\n\n" % number
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
            number += 1
        del self.streams[name]
        self.wfile.write(b"0\r\n\r\n")

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing: clients report what fails."""


class HttpServer(ThreadingHTTPServer):
    request_queue_size = 128


class BackgroundServer(HttpServer):
    """Serves in a thread until the run ends. `tls` is a file with a key and its chain."""

    # A proxy fetches the keys of all issuers at once.
    request_queue_size = 256

    def __init__(
        self, handler: type[BaseHTTPRequestHandler], host: str = "127.0.0.1", port: int = 0, tls: Path | None = None
    ) -> None:
        self.port = port or allocate_port()
        super().__init__((host, self.port), handler)
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class EchoHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            while data := self.request.recv(65536):
                self.request.sendall(data)


def serve_http(port: int) -> None:
    HttpServer(("127.0.0.1", port), HttpHandler).serve_forever()


def serve_tcp(port: int) -> None:
    HttpServer(("127.0.0.1", port), EchoHandler).serve_forever()


def serve_websocket(port: int) -> None:
    def echo(connection: ServerConnection) -> None:
        with contextlib.suppress(ConnectionClosed):
            for message in connection:
                if message == "close":
                    connection.close(4001, "asked to")
                else:
                    connection.send(message)

    with serve(echo, "127.0.0.1", port, subprotocols=[Subprotocol("echo")], max_size=None) as server:
        server.serve_forever()


def serve_grpc(port: int) -> None:
    """Serves `test.Echo`, whose messages are plain bytes."""

    def unary(request: bytes, context: Any) -> bytes:
        metadata = [(key, value) for key, value in context.invocation_metadata() if key.startswith("test-")]
        context.send_initial_metadata(metadata)
        context.set_trailing_metadata(metadata)
        return request

    def fail(request: bytes, context: Any) -> None:
        context.set_trailing_metadata([("test-details-bin", b"\x00\xff")])
        context.abort(grpc.StatusCode[request.decode()], "no: 100% défaut\n")

    def fail_later(request: bytes, context: Any) -> Iterator[bytes]:
        yield b"first"
        fail(request, context)

    def hang(_: bytes, context: Any) -> bytes:
        ended = threading.Event()
        if context.add_callback(ended.set):
            ended.wait()
        return b""

    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(unary),
        "Fail": grpc.unary_unary_rpc_method_handler(fail),
        "Hang": grpc.unary_unary_rpc_method_handler(hang),
        "Deadline": grpc.unary_unary_rpc_method_handler(lambda _, context: b"%d" % min(context.time_remaining(), 1e6)),
        "FailLater": grpc.unary_stream_rpc_method_handler(fail_later),
        "Split": grpc.unary_stream_rpc_method_handler(lambda request, _: iter(request.split())),
        "Join": grpc.stream_unary_rpc_method_handler(lambda requests, _: b" ".join(requests)),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
    }
    server = grpc.server(ThreadPoolExecutor(32), [grpc.method_handlers_generic_handler("test.Echo", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    server.wait_for_termination()


SERVERS: dict[str, Callable[[int], None]] = {
    "http": serve_http,
    "tcp": serve_tcp,
    "websocket": serve_websocket,
    "grpc": serve_grpc,
}

if __name__ == "__main__":
    SERVERS[sys.argv[1]](int(sys.argv[2]))
