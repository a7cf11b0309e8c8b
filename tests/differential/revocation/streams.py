"""Idle, open connections. Each `open_*` function proves that its connection works, and returns a blocking read."""

import contextlib
import http.client
import queue
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import grpc  # type: ignore[import-untyped]
import h2.connection
import h2.events
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from differential.mesh import wait_until

Read = Callable[[], object]
FAILURES = (OSError, http.client.HTTPException, WebSocketException, grpc.RpcError)


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port))


def request_events(connection: socket.socket, origin: str = "") -> Read:
    client = http.client.HTTPConnection("pay.shop")
    client.sock = connection
    client.request("GET", f"{origin}/events/{uuid.uuid4()}")
    response = client.getresponse()
    if response.status != 200:
        raise ConnectionError(f"status {response.status}: {response.read()!r}")
    return response.read


def open_http(port: int) -> Read:
    return request_events(dial(port))


def open_tcp(port: int) -> Read:
    connection = dial(port)
    connection.sendall(b"a")
    if connection.recv(1) != b"a":
        raise ConnectionError("no echo")
    return lambda: connection.recv(1)


def open_websocket(port: int) -> Read:
    opening = connect(f"ws://127.0.0.1:{port}", subprotocols=[Subprotocol("echo")], ping_interval=None)
    connection = contextlib.ExitStack().enter_context(opening)
    connection.send("a")
    connection.recv()
    return connection.recv


def open_grpc(port: int) -> Read:
    channel = grpc.insecure_channel(f"127.0.0.1:{port}")
    requests = queue.Queue[bytes | None]()
    requests.put(b"a")
    responses = channel.stream_stream("/test.Echo/Chat")(iter(requests.get, None))
    next(responses)

    def read() -> None:
        with channel:
            next(responses)

    return read


def open_mutual_tls(port: int, svid: Path, protocol: str) -> Read:
    """Calls a proxy's inbound port with the certificate that an application holds."""
    context = ssl.create_default_context(cafile=svid / "svid_bundle.pem")
    context.check_hostname = False
    context.load_cert_chain(svid / "svid.pem", svid / "svid_key.pem")
    context.set_alpn_protocols([protocol])
    connection = context.wrap_socket(dial(port), server_hostname="outbound_.80_._.pay.shop.svc.cluster.local")
    read = request_events_by_http2(connection) if protocol == "h2" else request_events(connection)
    assert not (connection.session and connection.session.has_ticket), "a resumed session would skip verification"
    return read


def request_events_by_http2(connection: socket.socket) -> Read:
    client = h2.connection.H2Connection()
    client.initiate_connection()
    headers = {":method": "GET", ":scheme": "https", ":authority": "pay.shop", ":path": f"/events/{uuid.uuid4()}"}
    client.send_headers(1, list(headers.items()), end_stream=True)

    def read_until(kind: type) -> None:
        while True:
            connection.sendall(client.data_to_send())
            if not (data := connection.recv(65536)):
                raise ConnectionError("closed")
            if any(isinstance(event, kind) for event in client.receive_data(data)):
                return

    read_until(h2.events.ResponseReceived)
    return lambda: read_until(h2.events.StreamEnded)


OPENERS = {"http": open_http, "tcp": open_tcp, "websocket": open_websocket, "grpc": open_grpc}


class Stream:
    """Retries until it is open, and then notes when it is closed."""

    def __init__(self, name: str, opener: Callable[[], Read]) -> None:
        self.name = name
        self.closed_at: float | None = None
        self._opener = opener
        self.reopen()

    def reopen(self) -> None:
        wait_until(f"{self.name} opens", self._open)

    def expect_refused(self) -> None:
        wait_until(f"{self.name} is closed", lambda: self.closed_at)
        with contextlib.suppress(ConnectionError):
            assert not self._open(), f"{self.name} opened again"

    def _open(self) -> bool:
        try:
            read = self._opener()
        except FAILURES as error:
            raise ConnectionError(error) from error
        self.closed_at = None
        threading.Thread(target=self._watch, args=[read], daemon=True).start()
        return True

    def _watch(self, read: Read) -> None:
        with contextlib.suppress(*FAILURES):
            read()
        self.closed_at = time.monotonic()
