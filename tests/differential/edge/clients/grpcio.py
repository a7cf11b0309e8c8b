"""grpcio as a client."""

import dataclasses
import hashlib
import random
import threading
from collections.abc import Iterable
from typing import Any

import grpc  # type: ignore[import-untyped]

from differential.edge.clients.grpc_application import SERVICE, UNLIMITED_MESSAGES
from differential.edge.clients.target import TIMEOUT_SECONDS, Stream, Target
from differential.edge.lab import Lab
from differential.edge.objects import Json


def read_call(call: Any, expected_code: str = "OK") -> Json:
    digest = hashlib.sha256()
    try:
        for message in call:
            digest.update(b"%d:%s" % (len(message), message))
    except grpc.RpcError:
        pass
    if call.code().name != expected_code:
        return {"error": f"{call.code().name}: {call.details()}"}
    parts = {"initial": call.initial_metadata(), "trailing": call.trailing_metadata()}
    metadata = {part: {"headers": {key: repr(value) for key, value in pairs}} for part, pairs in parts.items()}
    return {"details": call.details(), "messages": digest.hexdigest(), **metadata}


class GrpcClient:
    """All calls share one connection."""

    name = "grpcio"

    def __init__(self, lab: Lab, target: Target) -> None:
        self.target, self._stream = target, Stream()
        address = f"{target.host}:{target.port}"
        options = [*UNLIMITED_MESSAGES, ("grpc.use_local_subchannel_pool", 1)]
        if target.transport.is_tls:
            credentials = grpc.ssl_channel_credentials(lab.authority.file.read_bytes())
            self._channel = grpc.secure_channel(address, credentials, options)
        else:
            self._channel = grpc.insecure_channel(address, options)

    def call(self, method: str, message: bytes, timeout: float | None = TIMEOUT_SECONDS, **options: object) -> Any:
        return self._channel.unary_stream(f"/{SERVICE}/{method}")(message, timeout, **options)

    def chat(self, messages: Iterable[bytes]) -> Any:
        return self._channel.stream_stream(f"/{SERVICE}/Chat")(iter(messages), TIMEOUT_SECONDS)

    def cancel_call(self) -> Json:
        call = self.call("Hang", b"canceled")
        call.initial_metadata()
        call.cancel()
        return read_call(self.call("AwaitEnd", b"canceled"))

    def expire_calls(self, count: int) -> set[str]:
        """Returns the status codes."""
        calls = [self.call("Hang", b"expired", 0.3) for _ in range(count)]
        return {call.code().name for call in calls}

    def run_cases(self, body_bytes: int) -> Json:
        return {
            "call": read_call(self.call("Echo", b"hello", metadata=[("test-a", "b"), ("test-bin", b"\0\xff")])),
            "gzip": read_call(self.call("Echo", bytes(10_000), compression=grpc.Compression.Gzip)),
            "large message": read_call(self.call("Echo", random.Random(1).randbytes(body_bytes))),
            "error": read_call(self.call("Fail", b""), "FAILED_PRECONDITION"),
            "error after messages": read_call(self.call("Fail", b"a bb ccc"), "FAILED_PRECONDITION"),
            "unknown method": read_call(self.call("Unknown", b""), "UNIMPLEMENTED"),
            "long stream": read_call(self.chat(b"%10000d" % number for number in range(body_bytes // 10_000))),
            "cancellation": self.cancel_call(),
        }

    def open_streams(self) -> None:
        stream = self._stream = Stream()

        def read() -> None:
            try:
                for _ in self.call("Feed", b"", None):
                    stream.received += 1
                stream.state = "complete"
            except grpc.RpcError:
                stream.state = "cut"

        threading.Thread(target=read, daemon=True).start()

    def read_streams(self) -> dict[str, Stream]:
        return {"stream": dataclasses.replace(self._stream)}

    def close(self) -> None:
        self._channel.close()
