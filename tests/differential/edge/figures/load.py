"""HTTP/1.1 clients that keep every result, and never retry."""

import asyncio
import collections
import http.client
import itertools
import ssl
import threading
import time
from dataclasses import dataclass
from typing import Self

from differential.edge.lab import SHOP, Lab

REQUEST_TIMEOUT_SECONDS = 10
# One request in so many has a connection of its own, so that handshakes are part of the load.
REQUESTS_PER_HANDSHAKE = 50


class Probe:
    """Sends one request at a time to the ingress, on one connection."""

    def __init__(self, lab: Lab, port: int = 443) -> None:
        self._connection = http.client.HTTPSConnection(SHOP, port, context=lab.build_client_context(), timeout=30)

    def fetch(self, path: str) -> http.client.HTTPResponse:
        self._connection.request("GET", path)
        response = self._connection.getresponse()
        response.read()
        return response


@dataclass(frozen=True)
class Result:
    """`outcome` is the body of a 200 response, or else the status or error. Times are from `time.monotonic`."""

    sent: float
    seconds: float
    is_ok: bool
    outcome: str


@dataclass
class Connection:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    is_shared: bool


class SteadyLoad:
    """Sends GETs at a fixed rate however slow the responses are. On exit it waits for those in flight."""

    def __init__(self, port: int, path: str, rate: float, tls: ssl.SSLContext | None) -> None:
        self.results: list[Result] = []
        self.certificates: set[bytes] = set()
        self._port, self._rate, self._tls = port, rate, tls
        self._request = f"GET {path} HTTP/1.1\r\nhost: {SHOP}\r\n\r\n".encode()
        self._idle: list[Connection] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        self._thread.join()

    def stop(self) -> None:
        """Sends no more requests."""
        self._stop.set()

    def count_failures(self) -> collections.Counter[str]:
        return collections.Counter(result.outcome for result in self.results if not result.is_ok)

    def describe_failures(self) -> str:
        failures = self.count_failures()
        causes = "".join(f"; {count:,} {outcome}" for outcome, count in failures.most_common())
        return f"{failures.total():,} of {len(self.results):,}{causes}"

    async def _run(self) -> None:
        due = time.monotonic()
        async with asyncio.TaskGroup() as requests:
            for number in itertools.takewhile(lambda _: not self._stop.is_set(), itertools.count()):
                requests.create_task(self._record(is_shared=number % REQUESTS_PER_HANDSHAKE > 0))
                due += 1 / self._rate
                await asyncio.sleep(due - time.monotonic())
        for connection in self._idle:
            connection.writer.transport.abort()

    async def _record(self, is_shared: bool) -> None:
        sent = time.monotonic()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                status, body = await self._exchange(await self._take_connection(is_shared))
            is_ok, outcome = status == 200, body if status == 200 else f"status {status}"
        except (OSError, EOFError, ValueError) as error:
            is_ok, outcome = False, type(error).__name__
        self.results.append(Result(sent, time.monotonic() - sent, is_ok, outcome))

    async def _take_connection(self, is_shared: bool) -> Connection:
        if is_shared and self._idle:
            return self._idle.pop()
        name = SHOP if self._tls else None
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, ssl=self._tls, server_hostname=name)
        if self._tls:
            self.certificates.add(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
        return Connection(reader, writer, is_shared)

    async def _exchange(self, connection: Connection) -> tuple[int, str]:
        is_reusable = False
        try:
            connection.writer.write(self._request)
            head = (await connection.reader.readuntil(b"\r\n\r\n")).lower()
            length = int(head.partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0])
            body = await connection.reader.readexactly(length)
            is_reusable = connection.is_shared and b"\r\nconnection: close" not in head
            return int(head[9:12]), body.decode()
        finally:
            if is_reusable:
                self._idle.append(connection)
            else:
                connection.writer.transport.abort()
