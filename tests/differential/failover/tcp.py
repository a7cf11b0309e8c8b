"""A TCP server that accepts connections is not healthy for that alone."""

import itertools
import socket
import socketserver
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from differential.checks import eventually, expect
from differential.failover.site import Response, Site, list_failed, repeated, wait_for_more
from differential.mesh import Service, Upstream


class Store(socketserver.ThreadingTCPServer):
    """Echoes what it reads, one message at a time, unless it is silent."""

    daemon_threads, request_queue_size = True, socket.SOMAXCONN

    def __init__(self, is_silent: bool) -> None:
        self.is_silent, self.delay = is_silent, 0.0
        # A lock would let new messages overtake one that waits, until its client gives up.
        self.worker = ThreadPoolExecutor(1)
        self.received: list[bytes] = []
        super().__init__(("127.0.0.1", 0), StoreHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class StoreHandler(socketserver.BaseRequestHandler):
    server: Store

    def handle(self) -> None:
        with suppress(ConnectionError):
            while data := self.request.recv(100):
                self.server.received.append(data)
                self.server.worker.submit(time.sleep, self.server.delay).result()
                if not self.server.is_silent:
                    self.request.sendall(data)


def check_unanswered_connections(site: Site) -> None:
    """`db` hangs from the start, recovers and hangs again. `logs` never responds, and nobody expects it to."""
    stores = {"db": Store(is_silent=True), "logs": Store(is_silent=True)}
    site.start_region("eu")
    services = [Service(name, 5000, store.server_address[1], "tcp") for name, store in stores.items()]
    site.start_proxy("eu", "db", "shop", services=services)
    client = site.start_proxy("eu", "web", "shop", upstreams=[Upstream(f"{name}.shop", 5000) for name in stores])

    db, logs = (("127.0.0.1", port) for port in client.upstreams.values())
    idle_seconds = itertools.cycle([0, 0, 2])

    def leave_early() -> bool:
        with socket.create_connection(db) as stream:
            stream.sendall(b"query")
            time.sleep(0.5)
        return bool(stores["db"].received)

    def use_both() -> None:
        with socket.create_connection(logs) as stream:
            stream.sendall(b"line")
            time.sleep(next(idle_seconds))
        with socket.create_connection(db, timeout=3) as stream:
            stream.sendall(b"query")
            with suppress(TimeoutError):
                stream.recv(100)
            # In one segment with the close. After a pause between them, the client would seem not to have waited.
            stream.sendall(b"quit", socket.MSG_MORE)

    def read_health(name: str) -> list[tuple[float, list[str]]]:
        health = site.query("eu", "why", f"{name}.shop")["health"]
        return [(it["success_percent"], [problem["cause"] for problem in it["problems"]]) for it in health]

    eventually("an impatient client reaches db", leave_early)
    with repeated(use_both, per_second=3):
        for is_silent in (True, False, True):
            stores["db"].is_silent = is_silent
            eventually("db", lambda: read_health("db"), [(0, ["hanging"]) if is_silent else (100, [])])
            eventually("logs", lambda: read_health("logs"), [(100, [])])


def start_stores(site: Site) -> tuple[Store, Store, int]:
    """Returns the store in `eu`, the one in `us`, and the port of a client in `eu`."""
    stores = {"eu": Store(is_silent=False), "us": Store(is_silent=False)}
    for region, store in stores.items():
        site.start_region(region)
        site.start_proxy(region, "db", "shop", services=[Service("db", 5000, store.server_address[1], "tcp")])
    site.peer("eu", "us")
    site.export("us", "db.shop")
    client = site.start_proxy("eu", "web", "shop", upstreams=[Upstream("db.shop", 5000)])
    return stores["eu"], stores["us"], next(iter(client.upstreams.values()))


@contextmanager
def calls(port: int, per_second: int) -> Iterator[list[Response]]:
    """Opens a connection for each message, and yields the results so far."""
    results: list[Response] = []

    def send() -> None:
        message = uuid.uuid4().bytes
        try:
            with socket.create_connection(("127.0.0.1", port), timeout=4) as stream:
                stream.sendall(message)
                results.append((200, "") if stream.recv(100) == message else (0, "no echo"))
        except OSError as error:
            results.append((0, repr(error)))

    with repeated(send, per_second):
        wait_for_more(results, 2 * per_second)
        yield results


def check_hanging_home(site: Site, has_session: bool) -> None:
    """Calls move to the standby. The connections of a client that keeps sessions do not."""
    home, standby, port = start_stores(site)
    with socket.create_connection(("127.0.0.1", port)) as first:
        first.sendall(b"login")
        time.sleep(12 if has_session else 0)
    with calls(port, per_second=8) as results:
        home.is_silent = True
        wait_for_more(results, 20)
        if has_session:
            expect("messages to the standby", standby.received, [])
        else:
            eventually("failures among the last calls", lambda: list_failed(wait_for_more(results, 30)), [])


def check_overloaded_home(site: Site) -> None:
    """Home can serve half of the calls."""
    home, standby, port = start_stores(site)
    home.delay = 0.2
    with calls(port, per_second=3) as results:
        wait_for_more(results, 10)
    with calls(port, per_second=10) as results:
        wait_for_more(results, 80)
        # The queue from before the limit may outlast those calls on a busy machine.
        is_learned = any(not list_failed(wait_for_more(results, 40)) for _ in range(4))
        assert is_learned, f"the limit is not learned: {set(list_failed(results))}"
        before = len(home.received)
        expect("failed calls", list_failed(wait_for_more(results, 60)), [])
        assert len(home.received) - before >= 12, "the capacity at home is unused"
    received = home.received + standby.received
    expect("messages that arrived twice", len(received) - len(set(received)), 0)
