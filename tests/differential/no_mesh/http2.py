"""The scripted ends of HTTP/2 cases, on the h2 library."""

import asyncio
import contextlib
import functools
import struct
from collections.abc import Callable

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError, StreamClosedError
from h2.settings import SettingCodes, Settings
from hpack import Encoder

from differential.no_mesh.recording import Connection, Message, Recording
from differential.no_mesh.script import Direction, ResetStream, Send, SendHeaders, Step

PREFACE_BYTES = 24
FRAME_HEADER_BYTES = 9
GOAWAY = 7


class HeaderEncoder(Encoder):
    """Skips Huffman coding for large values, for which hpack takes quadratic time."""

    def add(self, to_add: tuple[bytes, bytes], sensitive: bool, huffman: bool = False) -> bytes:
        return super().add(to_add, sensitive, huffman and len(to_add[1]) < 500)


class Http2End(Connection):
    """A client, or a server that refuses streams above `stream_limit`."""

    def __init__(self, current: Callable[[], Recording], reads: Direction, stream_limit: int = 100) -> None:
        super().__init__(current, reads)
        is_client = reads == "response"
        config = H2Configuration(is_client, normalize_inbound_headers=False, normalize_outbound_headers=False)
        self._h2 = H2Connection(config)
        self._h2.encoder = HeaderEncoder()
        self._stream_limit = stream_limit
        self._messages: dict[int, Message] = {}
        self._held: dict[int, int] = {}
        self._buffer = bytearray()
        self._preface_bytes = 0 if is_client else PREFACE_BYTES

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        is_client = self._h2.config.client_side
        self._h2.local_settings = Settings(is_client, {SettingCodes.MAX_CONCURRENT_STREAMS: self._stream_limit})
        self._h2.initiate_connection()
        # Above its limit, h2 closes the connection. Real servers refuse the stream, as `_accept` does.
        self._h2.local_settings = Settings(is_client)
        self._h2.decoder.max_header_list_size = 2**20
        self._flush()

    def receive(self, data: bytes) -> None:
        """Feeds h2 one frame at a time, except a graceful GOAWAY, after which h2 would refuse all frames."""
        self._buffer += data
        while not self.end and len(self._buffer) >= FRAME_HEADER_BYTES:
            length = self._preface_bytes or FRAME_HEADER_BYTES + int.from_bytes(self._buffer[:3])
            if len(self._buffer) < length:
                break
            frame, self._preface_bytes = bytes(self._buffer[:length]), 0
            del self._buffer[:length]
            if frame[3] == GOAWAY and not any(frame[13:17]):
                continue
            try:
                for event in self._h2.receive_data(frame):
                    self._handle(event)
            except ProtocolError as error:
                self._fail(f"protocol error: {error!r}")
        self._flush()

    def eof_received(self) -> bool:
        super().eof_received()
        return False

    def finish_messages(self) -> None:
        for message in self._messages.values():
            message.finish(self.end)

    def _fail(self, end: str) -> None:
        for message in self._messages.values():
            message.finish(end)
        self.reset()

    def _flush(self) -> None:
        self.write(self._h2.data_to_send())

    def _handle(self, event: events.Event) -> None:
        match event:
            case events.RequestReceived():
                self._accept(event.stream_id, parse_head(event))
            case events.InformationalResponseReceived():
                self._messages[event.stream_id].interim.append(parse_head(event))
            case events.ResponseReceived():
                head, response = parse_head(event), self._messages[event.stream_id]
                response.has_head, response.status, response.headers = True, head.status, head.headers
            case events.DataReceived():
                self._messages.get(event.stream_id, Message()).body += event.data
                if event.flow_controlled_length:
                    self._h2.increment_flow_control_window(event.flow_controlled_length)
                    self._open_window(event.stream_id, event.flow_controlled_length)
            case events.TrailersReceived():
                self._messages.get(event.stream_id, Message()).trailers = parse_head(event).headers
            case events.StreamEnded():
                self._messages.get(event.stream_id, Message()).finish("complete")
            case events.StreamReset():
                self._messages.pop(event.stream_id, Message()).finish(f"RST_STREAM {int(event.error_code)}")
            case events.ConnectionTerminated():
                self._fail(f"GOAWAY {event.error_code}")

    def _open_window(self, stream: int, count: int) -> None:
        if stream in self._held:
            self._held[stream] += count
        elif count and self._is_open(stream):
            self._h2.increment_flow_control_window(count, stream)

    def _is_open(self, stream: int) -> bool:
        return not self.end and stream in self._h2.streams and not self._h2.streams[stream].closed

    def _accept(self, stream: int, request: Message) -> None:
        recording = self.current()
        if self._h2.open_inbound_streams > self._stream_limit:
            self._h2.reset_stream(stream, ErrorCodes.REFUSED_STREAM)
        elif (index := recording.add_request(request)) is None:
            self._h2.reset_stream(stream, ErrorCodes.INTERNAL_ERROR)
        else:
            self._messages = {other: message for other, message in self._messages.items() if self._is_open(other)}
            self._messages[stream] = request
            recording.start_server(self._respond(recording, index, stream))

    async def _respond(self, recording: Recording, index: int, stream: int) -> None:
        try:
            steps = recording.case.exchanges[index].server
            await recording.run_steps(index, steps, functools.partial(self._perform, stream))
        except asyncio.CancelledError:
            await self._perform(stream, ResetStream(ErrorCodes.CANCEL))
            raise

    async def run_client(self, index: int) -> None:
        recording = self.current()
        head, *steps = recording.case.exchanges[index].client
        assert isinstance(head, SendHeaders)
        response = recording.responses[index]
        if self.end:
            response.finish(self.end)
            return
        stream = self._h2.get_next_available_stream_id()
        self._messages[stream] = response
        self._h2.send_headers(stream, head.headers, head.end_stream)
        self._flush()
        await recording.run_steps(index, steps, functools.partial(self._perform, stream))
        await recording.until(lambda: response.end)

    async def _perform(self, stream: int, step: Step) -> None:
        if not self._is_open(stream):
            return
        match step:
            case SendHeaders(headers, end_stream):
                self._h2.send_headers(stream, headers, end_stream)
            case Send(data, end_stream):
                with contextlib.suppress(StreamClosedError):
                    await self._send_data(stream, data, end_stream)
            case ResetStream(code):
                self._h2.reset_stream(stream, code)
                self._messages[stream].finish("abandoned")
            case "goaway":
                self.write(struct.pack(">xHBxIII", 8, GOAWAY, 0, stream, ErrorCodes.NO_ERROR))
            case "hold":
                self._held[stream] = 0
            case "release":
                self._open_window(stream, self._held.pop(stream))
            case "wait-for-close":
                await self.current().until(lambda: not self._is_open(stream))
            case "close":
                self.close()
            case "reset":
                self.reset()
            case _:
                raise TypeError(f"not an HTTP/2 step: {step}")
        self._flush()

    async def _send_data(self, stream: int, data: bytes, end_stream: bool) -> None:
        sent = 0
        while True:
            if data:
                await self.current().until(
                    lambda: not self._is_open(stream) or self._h2.local_flow_control_window(stream) > 0
                )
            if not self._is_open(stream):
                return
            count = min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size)
            part = data[sent : sent + max(count, 0)]
            sent += len(part)
            if part or not data:
                self._h2.send_data(stream, part, end_stream and sent == len(data))
                self._flush()
            if sent == len(data):
                return


def parse_head(
    event: events.RequestReceived
    | events.ResponseReceived
    | events.InformationalResponseReceived
    | events.TrailersReceived,
) -> Message:
    """`:authority` and `:scheme` stay among the headers, in this order."""
    fields = [(bytes(name), bytes(value)) for name, value in event.headers]
    pseudo = {name: value for name, value in fields if name.startswith(b":")}
    return Message(
        has_head=True,
        method=pseudo.pop(b":method", b""),
        target=pseudo.pop(b":path", b""),
        status=int(pseudo.pop(b":status", b"0")),
        headers=sorted(pseudo.items()) + [field for field in fields if not field[0].startswith(b":")],
    )
