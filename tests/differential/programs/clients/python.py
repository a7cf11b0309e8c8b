"""Python clients. The argument names the function to run."""

import hashlib
import os
import queue
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import grpc  # type: ignore[import-untyped]
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect
from websockets.typing import Subprotocol

ADDRESS = os.environ["ADDRESS"]
LARGE = bytes(range(256)) * 4096


def fetch(method: str, path: str, body: Any = None) -> None:
    try:
        response = urllib.request.urlopen(urllib.request.Request(f"http://{ADDRESS}{path}", body, method=method))
    except urllib.error.HTTPError as error:
        response = error
    print(response.status, response.reason, response.headers.get_all("Set-Cookie"), response.read().decode())


def http_requests() -> None:
    fetch("GET", "/a%20b/../c?q=%C3%A9&x[]=1")
    fetch("POST", "/form", b"a=1")
    fetch("PUT", "/chunked", iter([b"a", LARGE]))
    fetch("GET", "/status/302")
    fetch("POST", "/status/503", b"")


def events() -> None:
    """Each event is sent only after the previous one has arrived, so buffering would hang."""
    name = os.urandom(8).hex()
    with urllib.request.urlopen(f"http://{ADDRESS}/events/{name}") as stream:
        for _ in range(3):
            urllib.request.urlopen(f"http://{ADDRESS}/next/{name}").read()
            print(stream.readline(), stream.readline())
        urllib.request.urlopen(f"http://{ADDRESS}/end/{name}").read()
        print(stream.read())


def websocket() -> None:
    with connect(f"ws://{ADDRESS}/chat?a=1", subprotocols=[Subprotocol("echo")], max_size=None) as connection:
        print(connection.subprotocol, [extension.name for extension in connection.protocol.extensions])
        for message in ("é", b"", ["frag", "ments"]):
            connection.send(message)
            print(repr(connection.recv()))
        connection.send(LARGE)
        print(connection.recv() == LARGE, connection.ping().wait())
        connection.send("close")
        try:
            connection.recv()
        except ConnectionClosed as closed:
            print(closed)
    try:
        connect(f"ws://{ADDRESS}/", subprotocols=[Subprotocol("other")]).close()
    except InvalidStatus as refused:
        print(refused.response.status_code, refused.response.body)


def print_failure(call: Callable[..., object], *arguments: object) -> None:
    try:
        print("no error", call(*arguments))
    except grpc.RpcError as error:
        print(error.code(), repr(error.details()), error.trailing_metadata())


def grpc_unary() -> None:
    call = grpc.insecure_channel(ADDRESS).unary_unary("/test.Echo/Unary")
    metadata = [("test-a", "1"), ("test-a", "2"), ("test-b-bin", b"\x00\xff")]
    for request in (b"", b"small", LARGE):
        for compression in (grpc.Compression.NoCompression, grpc.Compression.Gzip):
            response, state = call.with_call(request, metadata=metadata, compression=compression)
            print(hashlib.sha256(response).hexdigest(), state.initial_metadata(), state.trailing_metadata())
    futures = [call.future(b"%d" % number) for number in range(150)]
    print([future.result() for future in futures])


def grpc_streams() -> None:
    channel = grpc.insecure_channel(ADDRESS)
    print(list(channel.unary_stream("/test.Echo/Split")(b"a b c")), list(channel.unary_stream("/test.Echo/Split")(b"")))
    print(
        channel.stream_unary("/test.Echo/Join")(iter([b"a", b"b"])), channel.stream_unary("/test.Echo/Join")(iter([]))
    )
    requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    responses = channel.stream_stream("/test.Echo/Chat")(iter(requests.get, None))
    for request in (b"ping", LARGE, b""):
        requests.put(request)
        print(next(responses) == request)
    requests.put(None)
    print(list(responses), responses.code())


def grpc_errors() -> None:
    channel = grpc.insecure_channel(ADDRESS)
    for code in (b"NOT_FOUND", b"UNAVAILABLE", b"INTERNAL", b"CANCELLED"):
        print_failure(channel.unary_unary("/test.Echo/Fail"), code)
    responses = channel.unary_stream("/test.Echo/FailLater")(b"ABORTED")
    print(next(responses))
    print_failure(next, responses)
    print_failure(channel.unary_unary("/test.Echo/Missing"), b"")
    print_failure(channel.unary_unary("/test.Echo/Unary"), LARGE * 5)


def grpc_deadlines() -> None:
    channel = grpc.insecure_channel(ADDRESS)
    print("deadline arrived:", 500 < int(channel.unary_unary("/test.Echo/Deadline")(b"", timeout=1000)) <= 1010)
    for _ in range(5):
        # The text depends on which end notices first, also without the mesh.
        print(channel.unary_unary("/test.Echo/Hang").future(b"", timeout=0.2).code())
    print(channel.unary_unary("/test.Echo/Unary")(b"after the deadlines"))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
