"""Holds slow and idle connections open, and measures the latency of other clients."""

import contextlib
import itertools
import select
import socket
import ssl
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import h2.connection

from differential.edge.figures.common import LISTENER, Row, apply_gateway, read_own_megabytes, start_replica
from differential.edge.figures.h2load import run_h2load
from differential.edge.lab import SHOP, Lab
from differential.edge.objects import build_route, build_rule

CONNECTIONS, CONNECTIONS_PER_SOURCE = 10_000, 500
KINDS = ("silent", "idle HTTP/1.1", "idle HTTP/2", "slow head", "slow body")
# Each slow connection sends one byte in this time.
DRIP_SECONDS = 5
CLIENTS, REQUESTS_PER_SECOND, SECONDS, ROUNDS = 4, 1000, 3, 3
# The default deadlines would close most of the connections before the measurement ends.
SETTINGS = "\n".join(f'{phase}_timeout = "10m"' for phase in ("handshake", "head", "body", "idle"))


def open_connection(kind: str, number: int, contexts: dict[str, ssl.SSLContext]) -> socket.socket:
    source = f"127.0.1.{1 + number // CONNECTIONS_PER_SOURCE}"
    plain = socket.create_connection(("127.0.0.1", 443), timeout=30, source_address=(source, 0))
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if kind == "silent":
        return plain
    connection = contexts["h2" if kind == "idle HTTP/2" else "http/1.1"].wrap_socket(plain, server_hostname=SHOP)
    if kind == "idle HTTP/2":
        client = h2.connection.H2Connection()
        client.initiate_connection()
        headers = {":method": "GET", ":scheme": "https", ":authority": SHOP, ":path": "/pay"}
        client.send_headers(1, list(headers.items()), end_stream=True)
        while client.open_outbound_streams:
            connection.sendall(client.data_to_send())
            data = connection.recv(65536)
            if not data:
                raise ConnectionError("the ingress closed an HTTP/2 connection")
            client.receive_data(data)
        connection.sendall(client.data_to_send())
    elif kind == "idle HTTP/1.1":
        connection.sendall(f"GET /pay HTTP/1.1\r\nhost: {SHOP}\r\n\r\n".encode())
        connection.recv(65536)
    else:
        rest = "x-slow: " if kind == "slow head" else "content-length: 1000\r\n\r\n"
        connection.sendall(f"POST /pay HTTP/1.1\r\nhost: {SHOP}\r\n{rest}".encode())
    return connection


def measure_p99_milliseconds(lab: Lab, rate: float) -> float:
    """Returns the median of the rounds."""
    log, rounds = lab.directory / "latencies.tsv", []
    for _ in range(ROUNDS):
        log.unlink(missing_ok=True)
        size = ["--clients", CLIENTS, "--requests", round(rate * SECONDS), "--rps", rate / CLIENTS]
        run_h2load(443, "--h1", *size, "--log-file", log)
        latencies = [int(line.split()[2]) / 1000 for line in log.read_text().splitlines()]
        rounds.append(statistics.quantiles(latencies, n=100)[-1])
    return statistics.median(rounds)


def count_closed(connections: list[socket.socket]) -> int:
    poll = select.poll()
    for connection in connections:
        poll.register(connection, select.POLLRDHUP)
    return len(poll.poll(0))


def measure_connections(lab: Lab, scale: float) -> Iterator[Row]:
    lab.start_region("eu")
    start_replica(lab, "eu", "pay")
    apply_gateway(lab, build_route("pay", [LISTENER], build_rule("/pay", "pay")))
    ingress = lab.serve_gateway(SETTINGS)
    count, rate = round(CONNECTIONS * scale), REQUESTS_PER_SECOND * scale
    alone, memory_before = measure_p99_milliseconds(lab, rate), read_own_megabytes(ingress)
    contexts = {protocol: lab.build_client_context(protocol) for protocol in ("h2", "http/1.1")}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as others:
        held: dict[str, list[socket.socket]] = {}
        numbers = itertools.count()
        for kind in KINDS:
            before, share = read_own_megabytes(ingress), count // len(KINDS)
            held[kind] = [stack.enter_context(open_connection(kind, next(numbers), contexts)) for _ in range(share)]
            kilobytes = 1000 * (read_own_megabytes(ingress) - before) / share
            yield Row(f"own memory per connection: {kind}", f"{kilobytes:.1f} KB")
        memory_open = read_own_megabytes(ingress)
        measuring = others.submit(measure_p99_milliseconds, lab, rate)
        slow = held["slow head"] + held["slow body"]
        for connection in itertools.takewhile(lambda _: not measuring.done(), itertools.cycle(slow)):
            # Closed connections are counted below.
            with contextlib.suppress(OSError):
                connection.send(b"a")
            time.sleep(DRIP_SECONDS / len(slow))
        beside, memory_held = measuring.result(), read_own_megabytes(ingress)
        closed = count_closed([connection for connections in held.values() for connection in connections])
    yield Row("held connections that the ingress closed", f"{closed:,} of {count:,}", "0", not closed)
    result = f"{beside / alone:.2f} ({beside:.2f} ms / {alone:.2f} ms)"
    figure = f"other clients' p99 beside {count:,} slow or idle connections, over p99 alone"
    yield Row(figure, result, "at most 2", beside <= 2 * alone)
    result = f"{memory_before:.0f} / {memory_open:.0f} / {memory_held:.0f} MB"
    figure = "own memory before / once they are open / at the end"
    yield Row(figure, result, "grows at most 10% while held", memory_held <= 1.1 * memory_open)
