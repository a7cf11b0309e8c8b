"""The servers. An order goes by HTTP to `web`, by gRPC to `pay`, and into PostgreSQL."""

import contextlib
import json
import socket
import socketserver
import struct
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import cache
from http.server import BaseHTTPRequestHandler
from typing import Any

import grpc  # type: ignore[import-untyped]
from websockets.exceptions import ConnectionClosed
from websockets.sync.server import ServerConnection, serve

from differential.game_day.inventory import PUBLIC_NAMES
from differential.game_day.programs.calls import GRPC_TIMEOUT, HOST, CallError, Pool, calling, connect_to_database
from differential.game_day.record import EXECUTIONS_FILE, Failure, append_line

DATABASE = Pool("db.shop", lambda: connect_to_database("db.shop"))


@cache
def open_pay_channel() -> Any:
    """Without keepalive, a channel would outlive its machine's address by many minutes, with or without a mesh."""
    keepalive = {"keepalive_time_ms": 5000, "keepalive_timeout_ms": 5000, "keepalive_permit_without_calls": 1}
    options = keepalive | {
        "http2.ping_timeout_ms": 5000,
        "http2.max_pings_without_data": 0,
        "max_reconnect_backoff_ms": 1000,
    }
    return grpc.insecure_channel("pay.shop:90", [(f"grpc.{key}", value) for key, value in options.items()])


def call_pay(order: bytes) -> None:
    with calling("pay.shop"):
        try:
            open_pay_channel().unary_unary("/shop.Pay/Charge")(order, timeout=GRPC_TIMEOUT)
        except grpc.RpcError as error:
            if error.details().startswith("{"):
                raise CallError(Failure(**json.loads(error.details()))) from None
            raise ConnectionError(f"{error.code().name} {error.details()}") from None


def charge(order: bytes, context: Any) -> bytes:
    append_line(EXECUTIONS_FILE, f"pay {order.decode()}")
    try:
        with DATABASE.borrow() as connection:
            connection.run(f"INSERT INTO orders VALUES ('{bytes.fromhex(order.decode()).hex()}')")
    except CallError as error:
        context.abort(grpc.StatusCode.INTERNAL, json.dumps(asdict(error.failure)))
    return b""


def echo(connection: ServerConnection) -> None:
    with contextlib.suppress(ConnectionClosed):
        for message in connection:
            connection.send(f"{HOST} {message!s}")


class HttpHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.respond(200, HOST)

    def do_POST(self) -> None:
        order = self.rfile.read(int(self.headers["content-length"]))
        append_line(EXECUTIONS_FILE, f"web {order.decode()}")
        try:
            call_pay(order)
        except CallError as error:
            self.respond(500, json.dumps(asdict(error.failure)))
        else:
            self.respond(200, HOST)

    def respond(self, status: int, body: str) -> None:
        self.wfile.write(f"HTTP/1.1 {status} \r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())


class HttpServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128


class DnsHandler(socketserver.BaseRequestHandler):
    """The DNS server of all machines. It knows only the public names."""

    def handle(self) -> None:
        query, server = self.request
        question = query[12 : query.index(0, 12) + 5]
        name = "".join(chr(byte) if byte > 32 else "." for byte in question[1:-5]).lower()

        answer = b""
        if (machine := PUBLIC_NAMES.get(name)) and question[-4:-2] == b"\0\1":
            answer = struct.pack("!3HIH", 0xC00C, 1, 1, 5, 4) + socket.inet_aton(socket.gethostbyname(machine))
        header = query[:2] + struct.pack("!5H", 0x8180 if machine else 0x8183, 1, bool(answer), 0, 0)
        server.sendto(header + question + answer, self.client_address)


def main(role: str) -> None:
    address, port = ("0.0.0.0", 80) if role == "partner" else ("127.0.0.1", 8080)
    if role == "partner":
        threading.Thread(target=socketserver.UDPServer((address, 53), DnsHandler).serve_forever).start()
    if role == "pay":
        methods = {"Charge": grpc.unary_unary_rpc_method_handler(charge)}
        server = grpc.server(ThreadPoolExecutor(64), [grpc.method_handlers_generic_handler("shop.Pay", methods)])
        server.add_insecure_port(f"{address}:9090")
        server.start()

    threading.Thread(target=serve(echo, address, port + 1, ping_interval=None).serve_forever).start()
    HttpServer((address, port), HttpHandler).serve_forever()


if __name__ == "__main__":
    main(sys.argv[1])
