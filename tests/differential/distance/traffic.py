"""An HTTP/1.1 server that answers `/N` with N bytes, and a client that times requests."""

import contextlib
import multiprocessing
import socket
import threading
import time
from collections.abc import Iterator
from io import BufferedReader
from typing import Self

from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError

Address = tuple[str, int]
ZEROS = memoryview(bytes(1 << 20))
# Keeps the kernel's memory small while many responses go unread.
SMALL_BUFFER_BYTES = 32 * 1024


def read_head(reader: BufferedReader) -> tuple[bytes, int]:
    """Returns the first line and the length of the body."""
    first, length = reader.readline(), 0
    while (line := reader.readline()) != b"\r\n":
        if not line:
            raise ConnectionError("connection closed before the end of the headers")
        if line.lower().startswith(b"content-length:"):
            length = int(line.partition(b":")[2])
    return first, length


def skip_body(reader: BufferedReader, length: int) -> None:
    while length:
        if not (count := len(reader.read1(min(length, 256 * 1024)))):
            raise ConnectionError("connection closed before the end of the body")
        length -= count


def send_message(connection: socket.socket, first_lines: str, length: int) -> None:
    head = f"{first_lines}\r\nContent-Length: {length}\r\n\r\n".encode()
    connection.sendall(head, socket.MSG_MORE if length else 0)
    for sent in range(0, length, len(ZEROS)):
        connection.sendall(ZEROS[: length - sent])


def serve_connection(connection: socket.socket) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with contextlib.suppress(OSError), connection, connection.makefile("rb") as reader:
        while True:
            first, length = read_head(reader)
            skip_body(reader, length)
            size, _, query = first.split()[1][1:].partition(b"?")
            if query == b"unread":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SMALL_BUFFER_BYTES)
            send_message(connection, "HTTP/1.1 200 OK", int(size))


@contextlib.contextmanager
def run_server(port: int) -> Iterator[None]:
    """Serves in a process of its own, so that it does not compete with the client for the interpreter."""

    def accept() -> None:
        while True:
            threading.Thread(target=serve_connection, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("", port), backlog=2048) as listener:
        process = multiprocessing.get_context("fork").Process(target=accept, daemon=True)
        process.start()
        try:
            yield
        finally:
            process.kill()
            process.join()


class Client:
    """One persistent connection."""

    def __init__(self, address: Address) -> None:
        self._socket = socket.create_connection(address, SETUP_TIMEOUT_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._reader.close()
        self._socket.close()

    def send(self, upload: int, download: int, query: str = "") -> None:
        send_message(self._socket, f"POST /{download}{query} HTTP/1.1\r\nHost: files.shop", upload)

    def send_unread(self, download: int) -> None:
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SMALL_BUFFER_BYTES)
        self.send(0, download, "?unread")

    def expect_head(self, download: int) -> None:
        first, length = read_head(self._reader)
        if first.split()[1] != b"200" or length != download:
            body = self._reader.read(min(length, 500))
            raise SetupError(f"expected 200 with {download} bytes, got {first!r} with {length}: {body!r}")

    def skip(self, length: int) -> None:
        skip_body(self._reader, length)

    def time_request(self, upload: int, download: int) -> float:
        """Returns the seconds until the last byte of the response."""
        began = time.monotonic()
        self.send(upload, download)
        self.expect_head(download)
        self.skip(download)
        return time.monotonic() - began
