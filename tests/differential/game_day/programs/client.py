"""Repeats the probes of this machine's role at a steady rate, however slow the responses, and records each call."""

import http.client
import ipaddress
import itertools
import json
import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict
from functools import cache
from pathlib import Path

from differential.game_day import inventory
from differential.game_day.programs.calls import (
    CLIENT_TIMEOUT,
    HOST,
    CallError,
    Pool,
    calling,
    connect_to_database,
    open_socket,
)
from differential.game_day.programs.websocket import WebSocket
from differential.game_day.record import CALLS_FILE, FORBIDDEN_FILE, Call, Failure, append_line

Result = dict[str, str]

DIRECTORY = Path(os.environ["RECORD"])
TLS = ssl.create_default_context(cafile=DIRECTORY / "site-root.pem")
VIRTUAL_ADDRESSES = ipaddress.ip_network("240.240.0.0/16")
PUBLIC_ADDRESSES = ipaddress.ip_network(f"{inventory.NETWORKS[inventory.INTERNET]}.0/24")


def open_stream(target: str, port: int) -> socket.socket:
    if target.endswith(inventory.SITE):
        return TLS.wrap_socket(open_socket(target, inventory.HTTPS, CLIENT_TIMEOUT), server_hostname=target)
    return open_socket(target, port, CLIENT_TIMEOUT)


def open_http(target: str) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection(target)
    connection.sock = open_stream(target, 80)
    return connection


def open_websocket(target: str) -> WebSocket:
    stream = open_stream(target, 81)
    return WebSocket(stream, f"ws://{target}:{stream.getpeername()[1]}/chat")


@cache
def http_pool(target: str) -> Pool:
    return Pool(target, lambda: open_http(target), lambda it: not it.sock or any(select.select([it.sock], [], [], 0)))


@cache
def websocket_pool(target: str) -> Pool:
    return Pool(target, lambda: open_websocket(target))


def request(connection: http.client.HTTPConnection, path: str, body: str | None = None, denied: int = 0) -> Result:
    connection.request("POST" if body else "GET", path, body and body.encode())
    response = connection.getresponse()
    text = response.read().decode()

    if response.status == 200:
        return {"server": text, "path": path}
    if response.status == denied:
        return {}
    if response.status == 500 and text.startswith("{"):
        raise CallError(Failure(**json.loads(text)))
    raise http.client.HTTPException(f"{response.status} {text}")


def get(target: str) -> Result:
    """A lookup and a new connection for each request, like curl."""
    with closing(open_http(target)) as connection:
        return request(connection, "/")


def order(target: str) -> Result:
    name = os.urandom(8).hex()
    with http_pool(target).borrow() as connection:
        return request(connection, "/orders", name) | {"order": name}


def chat(target: str) -> Result:
    text = os.urandom(8).hex()
    with websocket_pool(target).borrow() as connection:
        server, echo = connection.exchange(text).split()
        assert echo == text, "wrong echo"
        return {"server": server}


def query(target: str) -> Result:
    """A new connection for each query, like psql."""
    with connect_to_database(target) as connection:
        assert connection.run("SELECT 1") == [[1]]
        return {}


def lookup(name: str) -> Result:
    address = ipaddress.ip_address(socket.gethostbyname(name))
    if address not in (PUBLIC_ADDRESSES if name in inventory.PUBLIC_NAMES else VIRTUAL_ADDRESSES):
        raise socket.gaierror(f"wrong address {address}")
    return {}


def try_forbidden(target: str, path: str = "/") -> Result:
    with http_pool(target).borrow() as connection:
        return request(connection, path, denied=403)


PROBES: dict[str, Callable[[str], Result]] = {
    "get": get,
    "order": order,
    "chat": chat,
    "query": query,
    "lookup": lookup,
    "forbidden": try_forbidden,
    "newly-forbidden": lambda target: try_forbidden(target, (DIRECTORY / FORBIDDEN_FILE).read_text()),
}


def make_call(probe: inventory.Probe, number: int, planned: float) -> None:
    start = time.monotonic()
    call = Call(HOST, probe.kind, probe.target, number, start, start - planned)
    try:
        with calling(probe.target):
            call.result = PROBES[probe.kind](probe.target)
    except CallError as error:
        call.failure = error.failure
    call.end = time.monotonic()
    append_line(CALLS_FILE, json.dumps(asdict(call)))


def repeat(probe: inventory.Probe) -> None:
    """Each call has its own thread. A TLS error stays in OpenSSL's queue for its thread, and Python reports it again on
    the next connection that the thread reads from: https://github.com/python/cpython/issues/148594.
    """
    for number in itertools.count():
        planned = time.monotonic() + 1 / probe.per_second
        time.sleep(1 / probe.per_second)
        threading.Thread(target=make_call, args=[probe, number, planned], daemon=True).start()


if __name__ == "__main__":
    for probe in inventory.HOSTS[HOST].role.probes:
        threading.Thread(target=repeat, args=[probe], daemon=True).start()
        # Spreads the calls over each second.
        time.sleep(0.13)
    threading.Event().wait()
