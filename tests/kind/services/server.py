"""Responds with the pod's name over HTTP, TCP and UDP, and serves each kind of probe.

The probes fail while /tmp/unready exists. The server ignores SIGTERM and exits once /tmp/stop exists.
It uses only the modules of python3-minimal, which has no HTTP server.
"""

import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO

NAME = socket.gethostname().encode() + b"\n"
HTTP_PORT, ECHO_PORT, TCP_PROBE_PORT, GRPC_PORT = 8080, 9000, 9001, 9002
# HTTP/2 frame types and flags.
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def is_ready() -> bool:
    return not os.path.exists("/tmp/unready")


def bind(port: int, kind: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        bound = socket.socket(socket.AF_INET6, kind)
        bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    else:
        bound = socket.socket(socket.AF_INET, kind)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("", port))
    if kind == socket.SOCK_STREAM:
        bound.listen()
    return bound


def serve_http(connection: socket.socket, reader: BinaryIO) -> None:
    while request := reader.readline():
        while reader.readline().strip():
            pass
        status = b"503 Service Unavailable" if b"/ready " in request and not is_ready() else b"200 OK"
        connection.sendall(b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n%s" % (status, len(NAME), NAME))


def serve_tcp(connection: socket.socket, reader: BinaryIO) -> None:
    if reader.readline():
        connection.sendall(NAME)


def serve_grpc(connection: socket.socket, reader: BinaryIO) -> None:
    """Takes every call for grpc.health.v1.Health/Check, so it need not decode headers."""

    def send(kind: int, flags: int, stream: bytes, payload: bytes = b"") -> None:
        connection.sendall(len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream + payload)

    reader.read(len(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
    send(SETTINGS, 0, bytes(4))
    while len(head := reader.read(9)) == 9:
        kind, flags, stream = head[3], head[4], head[5:]
        payload = reader.read(int.from_bytes(head[:3], "big"))
        if kind in (SETTINGS, PING) and not flags & ACK:
            send(kind, ACK, stream, payload if kind == PING else b"")
        elif kind in (DATA, HEADERS) and flags & END_STREAM:
            # In HPACK, 0x88 is `:status: 200`. The message's status is 1 for SERVING and 2 for NOT_SERVING.
            send(HEADERS, END_HEADERS, stream, b"\x88\x00\x0ccontent-type\x10application/grpc")
            send(DATA, 0, stream, b"\x00\x00\x00\x00\x02\x08" + (b"\x01" if is_ready() else b"\x02"))
            send(HEADERS, END_HEADERS | END_STREAM, stream, b"\x00\x0bgrpc-status\x010")


def serve_udp(bound: socket.socket) -> None:
    while True:
        with suppress(OSError):
            bound.sendto(NAME, bound.recvfrom(512)[1])


def accept(listener: socket.socket, serve: Callable[[socket.socket, BinaryIO], None]) -> None:
    def handle(connection: socket.socket) -> None:
        with suppress(OSError), connection, connection.makefile("rb") as reader:
            serve(connection, reader)

    # Ends when the listener is shut down.
    with suppress(OSError), listener:
        while True:
            threading.Thread(target=handle, args=(listener.accept()[0],), daemon=True).start()


def listen(port: int, serve: Callable[[socket.socket, BinaryIO], None]) -> socket.socket:
    listener = bind(port, socket.SOCK_STREAM)
    threading.Thread(target=accept, args=(listener, serve), daemon=True).start()
    return listener


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    threading.Thread(target=serve_udp, args=(bind(ECHO_PORT, socket.SOCK_DGRAM),), daemon=True).start()
    for port, serve in ((ECHO_PORT, serve_tcp), (GRPC_PORT, serve_grpc), (HTTP_PORT, serve_http)):
        listen(port, serve)
    tcp_probe = None
    while not os.path.exists("/tmp/stop"):
        if is_ready() and tcp_probe is None:
            tcp_probe = listen(TCP_PROBE_PORT, serve_tcp)
        elif not is_ready() and tcp_probe is not None:
            tcp_probe.shutdown(socket.SHUT_RDWR)
            tcp_probe = None
        time.sleep(0.2)


main()
