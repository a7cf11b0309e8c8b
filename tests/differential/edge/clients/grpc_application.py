"""The gRPC service `test.Shop`, whose messages are plain bytes."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc  # type: ignore[import-untyped]

from differential.edge.certificates import KeyPair
from differential.edge.clients.feed import Feed
from differential.edge.clients.target import TIMEOUT_SECONDS, Ports

SERVICE = "test.Shop"
UNLIMITED_MESSAGES = [("grpc.max_receive_message_length", -1)]


def echo(request: bytes, context: Any) -> bytes:
    metadata = [(key, value) for key, value in context.invocation_metadata() if key.startswith("test-")]
    context.send_initial_metadata(metadata)
    context.set_trailing_metadata(metadata)
    return request


def fail(request: bytes, context: Any) -> Iterator[bytes]:
    yield from request.split()
    context.abort(grpc.StatusCode.FAILED_PRECONDITION, "100% épuisé")


def start_grpc_application(ports: Ports, feed: Feed, tls: KeyPair) -> Any:
    ended: dict[bytes, threading.Event] = {}

    def hang(name: bytes, context: Any) -> Iterator[bytes]:
        event = ended[name] = threading.Event()
        if context.add_callback(event.set):
            yield b"waiting"
            event.wait()

    def await_end(name: bytes, _: Any) -> bytes:
        return b"ended" if ended[name].wait(TIMEOUT_SECONDS) else b"still running"

    methods = {
        "Echo": grpc.unary_unary_rpc_method_handler(echo),
        "Fail": grpc.unary_stream_rpc_method_handler(fail),
        "Hang": grpc.unary_stream_rpc_method_handler(hang),
        "AwaitEnd": grpc.unary_unary_rpc_method_handler(await_end),
        "Feed": grpc.unary_stream_rpc_method_handler(lambda *_: feed.subscribe()),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
    }
    handlers = [grpc.method_handlers_generic_handler(SERVICE, methods)]
    server = grpc.server(ThreadPoolExecutor(128), handlers, options=UNLIMITED_MESSAGES)
    server.add_insecure_port(f"0.0.0.0:{ports.plain}")
    credentials = grpc.ssl_server_credentials([(tls.key.read_bytes(), tls.certificate.read_bytes())])
    server.add_secure_port(f"0.0.0.0:{ports.tls}", credentials)
    server.start()
    return server
