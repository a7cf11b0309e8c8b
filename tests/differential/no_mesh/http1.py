"""The scripted ends of HTTP/1 and TCP cases. The parser is as lenient as curl, and notes what it tolerated."""

import asyncio
import contextlib
import re
from collections.abc import Callable, Generator

from differential.no_mesh.recording import Connection, Message, Recording
from differential.no_mesh.script import Direction, Header, Send, SendRequest, Step

# Yields whenever it needs more bytes.
type Parser[T] = Generator[None, None, T]

# The request with which a client checks that its connection is still usable.
PROBE_TARGET = b"/probe"
PROBE_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nprobe"


class ByteStream(Connection):
    """An end that writes bytes as scripted, and reads with the generator `parse`."""

    def __init__(self, current: Callable[[], Recording], reads: Direction) -> None:
        super().__init__(current, reads)
        self.buffer = bytearray()
        # The messages that end when the connection does.
        self.messages: list[Message] = []
        # What a client with `http_proxy` puts before the path.
        self.origin = b""
        self._parser = self.parse()

    def parse(self) -> Parser[None]:
        raise NotImplementedError

    def receive(self, data: bytes) -> None:
        self.buffer += data
        try:
            next(self._parser, None)
        except ValueError as error:
            for message in self.messages:
                message.finish(f"unparsable: {error}")
            self.reset()

    def finish_messages(self) -> None:
        for message in self.messages:
            message.finish(self.end)

    async def perform(self, step: Step) -> None:
        match step:
            case Send(data):
                self.write(data)
            case SendRequest(method, target, rest):
                self.write(method + b" " + (self.origin if target.startswith(b"/") else b"") + target + rest)
            case "half-close":
                # The reader reports a connection that is already reset.
                with contextlib.suppress(OSError):
                    self.transport.write_eof()
            case "close":
                self.close()
            case "reset":
                self.reset()
            case "wait-for-close":
                await self.current().until(lambda: self.end)
            case _:
                raise TypeError(f"not a step of a byte stream: {step}")

    def read_line(self, message: Message) -> Parser[bytes]:
        while (length := self.buffer.find(b"\n")) < 0:
            yield
        line = bytes(self.buffer[:length])
        del self.buffer[: length + 1]
        if not line.endswith(b"\r"):
            message.flaws.add("bare LF")
        return line.removesuffix(b"\r")

    def read_fields(self, message: Message) -> Parser[list[Header]]:
        fields: list[Header] = []
        while line := (yield from self.read_line(message)):
            name, colon, value = line.partition(b":")
            if line[0] in b" \t" and fields:
                message.flaws.add("folded header")
                fields[-1] = (fields[-1][0], fields[-1][1] + b" " + line.strip(b" \t"))
                continue
            if not colon or not re.fullmatch(rb"[\w!#$%&'*+.^`|~-]+", name):
                message.flaws.add("invalid header name")
            if colon:
                fields.append((name.rstrip(), value.strip(b" \t")))
        return fields

    def read_bytes(self, message: Message, count: int) -> Parser[None]:
        while True:
            data = self.buffer[:count]
            del self.buffer[:count]
            message.body += data
            count -= len(data)
            if not count:
                return
            yield

    def read_until_close(self, message: Message) -> Parser[None]:
        message.is_unframed = True
        yield from self.read_bytes(message, 2**62)

    def read_body(self, message: Message) -> Parser[None]:
        codings, lengths = message.tokens(b"transfer-encoding"), message.tokens(b"content-length")
        if codings.count(b"chunked") + len(lengths) > 1:
            message.flaws.add("repeated framing")
        if b"chunked" in codings:
            while size := int((yield from self.read_line(message)).partition(b";")[0], 16):
                yield from self.read_bytes(message, size)
                if (yield from self.read_line(message)):
                    raise ValueError("chunk is longer than its size")
            message.trailers = yield from self.read_fields(message)
        elif lengths:
            yield from self.read_bytes(message, int(lengths[0]))
        elif self.reads == "response":
            yield from self.read_until_close(message)
        message.finish("complete")


class TcpEnd(ByteStream):
    """Either end of a TCP case."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        recording = self.current()
        message = recording.responses[0] if self.reads == "response" else Message()
        message.has_head = message.is_unframed = True
        self.messages = [message]
        if self.reads == "request":
            recording.requests[0].append(message)
            recording.start_server(recording.run_steps(0, recording.case.exchanges[0].server, self.perform))
        recording.notify()

    def parse(self) -> Parser[None]:
        yield from self.read_until_close(self.messages[0])

    async def run_client(self) -> None:
        recording = self.current()
        await recording.run_steps(0, recording.case.exchanges[0].client, self.perform)
        await recording.until(lambda: self.end)
        if self.end == "abandoned":
            await recording.until(lambda: recording.requests[0])


class Http1Server(ByteStream):
    """Closes a connection only where a case says so, or after its client, so that proxies can pool it safely."""

    _responding: asyncio.Task[None] | None = None

    def eof_received(self) -> bool:
        if self._responding:
            self._responding.add_done_callback(lambda _: self.close())
        super().eof_received()
        return self._responding is not None

    def parse(self) -> Parser[None]:
        while True:
            request = Message()
            self.messages = [request]
            while not (line := (yield from self.read_line(request))):
                request.flaws.add("empty line before the request")
            request.method, request.target, request.version = line.split(b" ")
            request.headers = yield from self.read_fields(request)
            request.has_head = True
            if request.target == PROBE_TARGET:
                self.write(PROBE_RESPONSE)
                continue
            recording = self.current()
            if (index := recording.add_request(request)) is None:
                self.reset()
                return
            self._responding = recording.start_server(self._respond(recording, index, self._responding))
            if recording.case.exchanges[index].is_upgrade:
                yield from self.read_until_close(request)
            yield from self.read_body(request)

    async def _respond(self, recording: Recording, index: int, previous: asyncio.Task[None] | None) -> None:
        try:
            if previous and not previous.done():
                await previous
            await recording.run_steps(index, recording.case.exchanges[index].server, self.perform)
        except asyncio.CancelledError:
            self.reset()
            raise


class Http1Client(ByteStream):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.messages = [*self.current().responses, Message()]

    def parse(self) -> Parser[None]:
        methods = [exchange.method for exchange in self.current().case.exchanges]
        for method, response in zip([*methods, b"GET"], self.messages, strict=True):
            yield from self._read_head(response)
            while response.status < 200 and response.status != 101:
                response.interim.append(Message(status=response.status, headers=response.headers))
                response.status, response.headers = 0, []
                yield from self._read_head(response)
            response.has_head = True
            if response.status == 101:
                yield from self.read_until_close(response)
            elif method == b"HEAD" or response.status in (204, 304):
                response.finish("complete")
            else:
                yield from self.read_body(response)

    def _read_head(self, response: Message) -> Parser[None]:
        while not (line := (yield from self.read_line(response))):
            response.flaws.add("empty line before the response")
        if not (parts := re.fullmatch(rb"(HTTP/1\.[01]) +(\d{3})(?: (.*))?", line)):
            raise ValueError(f"status line {line[:40]!r}")
        response.version, response.status, response.reason = parts[1], int(parts[2]), parts[3] or b""
        response.headers = yield from self.read_fields(response)

    async def run_client(self, host: bytes) -> None:
        recording = self.current()
        for index, exchange in enumerate(recording.case.exchanges):
            await recording.run_steps(index, exchange.client, self.perform)
            if not recording.case.is_pipelined:
                await self._wait_for(recording.responses[index])
        last = recording.responses[-1]
        await self._wait_for(last)
        if last.end == "complete" and not last.is_unframed and self.end != "abandoned":
            recording.connection = "hung"
            recording.connection = await self._check_connection(last, host)

    async def _wait_for(self, response: Message) -> None:
        await self.current().until(lambda: response.end)

    async def _check_connection(self, last: Message, host: bytes) -> str:
        options = last.tokens(b"connection")
        if b"close" in options or (last.version == b"HTTP/1.0" and b"keep-alive" not in options):
            await self.current().until(lambda: self.end)
            return f"closed by {self.end}"
        if "half-close" in self.current().case.exchanges[-1].client:
            return ""
        await self.perform(SendRequest(b"GET", PROBE_TARGET, b" HTTP/1.1\r\nHost: %s\r\n\r\n" % host))
        probe = self.messages[-1]
        await self._wait_for(probe)
        if not probe.has_head and probe.end in ("eof", "reset"):
            return "closed without notice"
        return "reusable" if probe.body == b"probe" else f"unusable: status {probe.status}, {probe.end}"
