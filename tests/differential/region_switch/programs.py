"""The application and its clients. None of them retries, looks for the primary or knows of regions.

A client prints one JSON line for each call: its wall-clock `start` and `end`, and its `result` or `error`.
"""

import json
import os
import socket
import ssl
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pg8000.native  # type: ignore[import-untyped]

SITE = "shop.app.example.com"
APP_PASSWORD = "app-secret"
# Longer than any switch, so that a pool follows because its connections are closed, not because they time out.
DATABASE_TIMEOUT = 90
USER_TIMEOUT = 10


class RefusedWriteError(Exception):
    """The server responded with an error, such as that it is a standby. A pool keeps such a connection."""


class PostgresConnection:
    def __init__(self, host: str, port: int) -> None:
        options = {"password": APP_PASSWORD, "timeout": DATABASE_TIMEOUT, "ssl_context": False}
        self._connection = pg8000.native.Connection("shop", host, port=port, **options)

    def write(self, key: str) -> None:
        try:
            self._connection.run(f"INSERT INTO orders VALUES ('{key}')")
        except pg8000.native.DatabaseError as error:
            if error.args[0]["S"] == "ERROR":
                raise RefusedWriteError(error.args[0]["M"]) from None
            raise


class RedisConnection:
    def __init__(self, host: str, port: int) -> None:
        self._socket = socket.create_connection((host, port), DATABASE_TIMEOUT)

    def write(self, key: str) -> None:
        self._socket.sendall(f"SADD orders {key}\r\n".encode())
        reply = self._socket.recv(4096).decode()
        if not reply:
            raise ConnectionError("closed")
        if reply != ":1\r\n":
            raise RefusedWriteError(reply)


class Pool:
    """Uses two connections in turn, and drops one only when it breaks."""

    def __init__(self, kind: str, host: str, port: str) -> None:
        self._connect: Callable[[], Any] = lambda: CONNECTIONS[kind](host, int(port))
        self._idle: deque[Any] = deque(maxlen=2)

    def write(self) -> str:
        key = uuid.uuid4().hex
        connection = self._idle.popleft() if len(self._idle) >= 2 else self._connect()
        try:
            connection.write(key)
        except RefusedWriteError:
            self._idle.append(connection)
            raise
        self._idle.append(connection)
        return key


class ShopHandler(BaseHTTPRequestHandler):
    """GET needs no database. POST stores an order, and responds with its key."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    pool = Pool("postgres", "orders.db", "5432")

    def do_GET(self) -> None:
        self.respond(200, "welcome")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            key = self.pool.write()
        except Exception as error:
            self.respond(500, repr(error))
        else:
            self.respond(200, key)

    def respond(self, status: int, body: str) -> None:
        self.wfile.write(f"HTTP/1.1 {status} \r\ncontent-length: {len(body.encode())}\r\n\r\n{body}".encode())


def visit(method: str, context: ssl.SSLContext) -> str:
    """Resolves the name anew, and tries only its first address. A page's result is that address."""
    address = socket.gethostbyname(SITE)
    connection = HTTPSConnection(SITE)
    with socket.create_connection((address, 443), USER_TIMEOUT) as plain:
        with context.wrap_socket(plain, server_hostname=SITE) as connection.sock:
            connection.request(method, "/orders")
            response = connection.getresponse()
            body = response.read().decode()
    if response.status != 200:
        raise RefusedWriteError(f"{response.status} from {address}: {body}")
    return body if method == "POST" else address


def record_call(call: Callable[[], str]) -> None:
    record: dict[str, object] = {"start": time.time()}
    try:
        record["result"] = call()
    except Exception as error:
        record["error"] = repr(error)[:200]
    os.write(1, (json.dumps(record | {"end": time.time()}) + "\n").encode())


def run_user(method: str) -> None:
    """Users arrive independently, so one who waits delays no other."""
    context = ssl.create_default_context()
    while True:
        threading.Thread(target=record_call, args=[lambda: visit(method, context)]).start()
        time.sleep(0.25)


def run_writer(kind: str, host: str, port: str) -> None:
    pool = Pool(kind, host, port)
    while True:
        record_call(pool.write)
        time.sleep(0.05)


def run_shop() -> None:
    ThreadingHTTPServer(("127.0.0.1", 8080), ShopHandler).serve_forever()


CONNECTIONS = {"postgres": PostgresConnection, "redis": RedisConnection}
PROGRAMS: dict[str, Callable[..., None]] = {"shop": run_shop, "user": run_user, "writer": run_writer}

if __name__ == "__main__":
    PROGRAMS[sys.argv[1]](*sys.argv[2:])
