"""Responds with its pod's name: by HTTP on 8080, HTTPS on 8443, TCP on 9000 and UDP on 9000.

An HTTP response also says whether the request came by mutual TLS. /ready fails while /tmp/unready exists.
"""

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable

NAME = os.environ["HOSTNAME"].encode()
# Keeps a client's requests in progress together, so that a balancer that prefers the fastest pod uses the others too.
HOLD_SECONDS = 0.05


def respond_http(connection: socket.socket) -> None:
    head = b""
    for line in connection.makefile("rb"):
        head += line.lower()
        if line != b"\r\n":
            continue
        time.sleep(HOLD_SECONDS if head.startswith(b"get /hold") else 0)
        is_failing = head.startswith(b"get /ready") and os.path.exists("/tmp/unready")
        body = NAME + (b" mtls" if b"\nx-forwarded-client-cert:" in head else b"")
        status = b"503 Not Ready" if is_failing else b"200 OK"
        connection.sendall(b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
        head = b""


def respond_https(connection: socket.socket) -> None:
    import ssl  # Slow to import, and few pods need it.

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("/usr/share/tls.pem")
    with context.wrap_socket(connection, server_side=True) as secured:
        respond_http(secured)


def respond_tcp(connection: socket.socket) -> None:
    connection.recv(100)
    time.sleep(HOLD_SECONDS)
    connection.sendall(NAME)


def serve(listener: socket.socket, respond: Callable[[socket.socket], None]) -> None:
    def handle(connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            respond(connection)

    while True:
        threading.Thread(target=handle, args=(listener.accept()[0],), daemon=True).start()


def main() -> None:
    if "--unready" in sys.argv:
        open("/tmp/unready", "w").close()
    for port, respond in ((8080, respond_http), (8443, respond_https), (9000, respond_tcp)):
        threading.Thread(target=serve, args=(socket.create_server(("", port)), respond), daemon=True).start()
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind(("", 9000))
    while True:
        datagrams.sendto(NAME, datagrams.recvfrom(100)[1])


if __name__ == "__main__":
    main()
