"""Clients that never retry, so that every refused connection and lost request is counted."""

import http.client
import socket
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Self

from differential.checks import expect
from differential.mesh import SETUP_TIMEOUT_SECONDS, wait_until
from differential.servers import HttpHandler

Call = Callable[[], None]
PAUSE_SECONDS = 0.005
# For the address of pay.shop.svc.cluster.local.
DNS_QUERY = b"\0\7\1\0\0\1\0\0\0\0\0\0\3pay\4shop\3svc\7cluster\5local\0\0\1\0\1"


@dataclass(frozen=True)
class Entry:
    """A way to the application. With `origin`, the port is that of an HTTP proxy."""

    port: int
    origin: str = ""

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=SETUP_TIMEOUT_SECONDS)

    def post(self, connection: http.client.HTTPConnection) -> None:
        connection.request("POST", f"{self.origin}/echo", b"order")
        with connection.getresponse() as response:
            expect("response", (response.status, response.read()), (200, b"order"))

    def post_once(self) -> None:
        with closing(self.connect()) as connection:
            self.post(connection)

    def list_calls(self, name: str) -> dict[str, Call]:
        kept = self.connect()

        def post_on_kept() -> None:
            try:
                self.post(kept)
            except Exception:
                kept.close()
                raise

        return {f"{name}, new connections": self.post_once, f"{name}, keep-alive": post_on_kept}


class OpenStream:
    """A response that stays idle until it is finished."""

    def __init__(self, entry: Entry) -> None:
        self._name, self._connection = uuid.uuid4().hex, entry.connect()
        self._connection.request("GET", f"{entry.origin}/events/{self._name}")
        self._response = self._connection.getresponse()
        expect("status of a stream", self._response.status, 200)

    def finish(self) -> None:
        wanted, ended = HttpHandler.streams[self._name]
        wanted.release()
        expect("event", self._response.read(9), b"data: 0\n\n")
        ended.set()
        wanted.release()
        expect("end of the stream", self._response.read(), b"")
        self._connection.close()


def query_dns(port: int, kind: socket.SocketKind) -> None:
    prefix = len(DNS_QUERY).to_bytes(2) if kind == socket.SOCK_STREAM else b""
    with socket.socket(type=kind) as client:
        client.settimeout(SETUP_TIMEOUT_SECONDS)
        client.connect(("127.0.0.1", port))
        client.send(prefix + DNS_QUERY)
        with client.makefile("rb") as reader:
            header = reader.read(len(prefix) + 12)[len(prefix) :]
    expect("DNS code and answers", (header[3] & 15, header[7]), (0, 1))


class Load:
    """Repeats each call in its own thread. On exit, fails if any did."""

    def __init__(self, calls: Mapping[str, Call]) -> None:
        self.sent = dict.fromkeys(calls, 0)
        self.failures: Counter[str] = Counter()
        self._done = threading.Event()
        self._threads = [threading.Thread(target=self._repeat, args=it, daemon=True) for it in calls.items()]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        self.advance()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.advance()
        self.stop()
        if kind is None:
            expect("failed calls", dict(self.failures), {})

    def stop(self) -> None:
        self._done.set()
        for thread in self._threads:
            thread.join()

    def advance(self, calls: int = 10) -> None:
        before = dict(self.sent)
        wait_until("every client has called", lambda: all(self.sent[it] >= before[it] + calls for it in before))

    def _repeat(self, name: str, call: Call) -> None:
        while not self._done.wait(PAUSE_SECONDS):
            try:
                call()
            except Exception as error:
                self.failures[f"{name}: {error!r}"] += 1
            self.sent[name] += 1
