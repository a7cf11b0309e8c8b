"""What both ends saw in one run of a case, and the steps that wait for it."""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Container, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from differential.no_mesh.script import CASE_HEADER, Case, Direction, Header, Send, Step, Wait


@dataclass
class Message:
    """A request, a response or one direction of a TCP connection, as far as it has arrived."""

    has_head: bool = False
    method: bytes = b""
    target: bytes = b""
    version: bytes = b""
    status: int = 0
    reason: bytes = b""
    headers: list[Header] = field(default_factory=list)
    interim: list[Message] = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)
    trailers: list[Header] = field(default_factory=list)
    # Syntax that a strict parser would refuse.
    flaws: set[str] = field(default_factory=set)
    # The body ends with the connection.
    is_unframed: bool = False
    # `complete`, `eof`, `reset`, `RST_STREAM <code>`, or `abandoned` by its receiver. Empty until then.
    end: str = ""

    def values(self, name: bytes) -> list[bytes]:
        return [value for other, value in self.headers if other.lower() == name]

    def tokens(self, name: bytes) -> list[bytes]:
        return [token.strip().lower() for value in self.values(name) for token in value.split(b",")]

    def finish(self, end: str) -> None:
        self.end = self.end or ("complete" if self.is_unframed and end == "eof" else end)


class Recording:
    """One run of a case. Both ends run in one event loop, so each can wait for what the other has received."""

    def __init__(self, number: int, case: Case, hung_cases: Container[bytes] = ()) -> None:
        self.number = number
        # Cases that timed out, whose requests may still arrive.
        self._hung_cases = hung_cases
        self.case = case
        # Per exchange, every request that the server saw.
        self.requests: list[list[Message]] = [[] for _ in case.exchanges]
        self.responses = [Message() for _ in case.exchanges]
        self.stray_requests: list[Message] = []
        # What became of the HTTP/1 client's connection after the last response.
        self.connection = ""
        self.is_timed_out = False
        self.server_tasks: list[asyncio.Task[None]] = []
        self._waiters: list[tuple[Callable[[], object], asyncio.Future[None]]] = []
        self._is_intercepted = False

    def add_request(self, request: Message) -> int | None:
        """Records a request whose head has arrived, and returns the index of its exchange."""
        number, _, index = b"".join(request.values(CASE_HEADER)).partition(b".")
        if number in self._hung_cases:
            return None
        if number != b"%d" % self.number or not index.isdigit():
            self.stray_requests.append(request)
            return None
        self.requests[int(index)].append(request)
        return int(index)

    def start_server(self, steps: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(steps)
        task.add_done_callback(lambda _: self.notify())
        self.server_tasks.append(task)
        return task

    def notify(self) -> None:
        """Wakes the steps whose condition now holds. Call it after every change."""
        self._is_intercepted = any(
            response.end and (not requests or response.values(b"x-isthmus-reason"))
            for requests, response in zip(self.requests, self.responses, strict=True)
        )
        for condition, future in self._waiters:
            if not future.done() and condition():
                future.set_result(None)
        self._waiters = [waiter for waiter in self._waiters if not waiter[1].done()]

    async def until(self, condition: Callable[[], object]) -> None:
        if not condition():
            future = asyncio.get_running_loop().create_future()
            self._waiters.append((condition, future))
            await future

    async def until_server(self, condition: Callable[[], object]) -> None:
        """Like `until`, but gives up once a proxy has responded in the server's place."""
        await self.until(lambda: self._is_intercepted or condition())

    def is_server_done(self) -> bool:
        is_received = all(request.end for requests in self.requests for request in requests)
        return is_received and all(task.done() for task in self.server_tasks)

    async def run_steps(self, index: int, steps: Sequence[Step], perform: Callable[[Step], Awaitable[None]]) -> None:
        for step in steps:
            if self._is_intercepted and self.responses[index].end and isinstance(step, Send):
                continue
            if isinstance(step, Wait):
                await self._wait(step, index if step.exchange is None else step.exchange)
            elif step == "wait-for-all-requests":
                await self.until_server(lambda: all(self.requests))
            else:
                await perform(step)
                self.notify()

    async def _wait(self, step: Wait, index: int) -> None:
        def has_arrived() -> bool:
            if step.direction == "request" and not self.requests[index]:
                return False
            message = self.requests[index][-1] if step.direction == "request" else self.responses[index]
            if message.end or step.until == "end":
                return bool(message.end)
            if isinstance(step.until, int):
                return message.has_head and len(message.body) >= step.until
            return message.has_head or (step.until == "interim" and bool(message.interim))

        await self.until_server(has_arrived)


class Connection(asyncio.Protocol):
    """A TCP connection that tells an EOF from a reset. A server's connection outlives a case if a proxy pools it."""

    transport: asyncio.Transport

    def __init__(self, current: Callable[[], Recording], reads: Direction) -> None:
        self.current = current
        self.reads = reads
        self.end = ""
        self._delayed: Recording | None = None

    def receive(self, data: bytes) -> None:
        raise NotImplementedError

    def finish_messages(self) -> None:
        raise NotImplementedError

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def data_received(self, data: bytes) -> None:
        recording = self.current()
        if recording.case.slow_reader == self.reads:
            # The delays only fill the buffers on the way. No result depends on their length.
            self.transport.pause_reading()
            delay = 0.001 if self._delayed is recording else 0.05
            asyncio.get_running_loop().call_later(delay, self.transport.resume_reading)
            self._delayed = recording
        self.receive(data)
        recording.notify()

    def eof_received(self) -> bool:
        self._finish("eof")
        return True

    def connection_lost(self, error: Exception | None) -> None:
        self._finish("reset" if error else "abandoned")

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def close(self) -> None:
        self._finish("abandoned")
        self.transport.close()

    def reset(self) -> None:
        self._finish("abandoned")
        if not self.transport.is_closing():
            linger = struct.pack("ii", 1, 0)
            self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            self.transport.abort()

    def _finish(self, end: str) -> None:
        if not self.end:
            self.end = end
            self.finish_messages()
            self.current().notify()
