"""The clients. Each opens a session, and yields a function that makes one exchange and raises if it fails.

Requests are POSTs and the clients do not retry, so that a retry cannot hide a lost request.
"""

import http.client
import queue
import socket
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any

import grpc  # type: ignore[import-untyped]
from websockets.sync.client import connect
from websockets.typing import Subprotocol

Exchange = Callable[[bytes], None]
Session = Callable[[], AbstractContextManager[Exchange]]

# Only ends an exchange that is stuck.
TIMEOUT_SECONDS = 30.0


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise ValueError(f"got {actual!r:.300}, expected {expected!r:.40}")


def post(connection: http.client.HTTPConnection, host: str, path: str, body: bytes) -> bytes:
    connection.request("POST", path, body, {"Host": host})
    response = connection.getresponse()
    content = response.read()
    if response.status != 200:
        raise ValueError(f"got {response.status} {content!r:.300}")
    return content


def open_http(port: int) -> closing[http.client.HTTPConnection]:
    return closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS))


def open_channel(port: int, host: str) -> Any:
    options = {"grpc.default_authority": host, "grpc.enable_retries": 0, "grpc.use_local_subchannel_pool": 1}
    return grpc.insecure_channel(f"127.0.0.1:{port}", list(options.items()))


@contextmanager
def http_requests(port: int, host: str) -> Iterator[Exchange]:
    with open_http(port) as connection:
        yield lambda data: expect(post(connection, host, "/echo", data), data)


@contextmanager
def grpc_calls(port: int, host: str) -> Iterator[Exchange]:
    with open_channel(port, host) as channel:
        call = channel.unary_unary("/test.Echo/Unary")
        yield lambda data: expect(call(data, timeout=TIMEOUT_SECONDS), data)


@contextmanager
def event_stream(port: int, host: str, server_port: int) -> Iterator[Exchange]:
    """Asks the server directly for each event, so that the stream itself carries data in one direction only."""
    name, received = uuid.uuid4().hex, 0
    with open_http(port) as connection, open_http(server_port) as control:
        connection.request("GET", f"/events/{name}", headers={"Host": host})
        response = connection.getresponse()
        expect(response.status, 200)

        def exchange(_: bytes) -> None:
            nonlocal received
            post(control, host, f"/next/{name}", b"")
            expect(response.readline() + response.readline(), b"data: %d\n\n" % received)
            received += 1

        yield exchange
        post(control, host, f"/end/{name}", b"")
        expect(response.read(), b"")


@contextmanager
def grpc_stream(port: int, host: str) -> Iterator[Exchange]:
    requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    with open_channel(port, host) as channel:
        responses = channel.stream_stream("/test.Echo/Chat")(iter(requests.get, None))

        def exchange(data: bytes) -> None:
            requests.put(data)
            expect(next(responses, None), data)

        try:
            yield exchange
        finally:
            requests.put(None)
        expect(list(responses), [])


@contextmanager
def websocket(port: int, host: str) -> Iterator[Exchange]:
    connected = socket.create_connection(("127.0.0.1", port))
    protocols = [Subprotocol("echo")]
    with connect(f"ws://{host}/", sock=connected, subprotocols=protocols, open_timeout=TIMEOUT_SECONDS) as connection:

        def exchange(data: bytes) -> None:
            connection.send(data)
            expect(connection.recv(TIMEOUT_SECONDS), data)

        yield exchange
    expect(connection.close_code, 1000)


@contextmanager
def tcp_stream(port: int) -> Iterator[Exchange]:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) as connected, connected.makefile("rb") as file:

        def exchange(data: bytes) -> None:
            connected.sendall(data)
            expect(file.read(len(data)), data)

        yield exchange
        connected.shutdown(socket.SHUT_WR)
        expect(file.read(), b"")
