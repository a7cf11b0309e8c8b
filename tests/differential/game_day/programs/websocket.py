"""A WebSocket client that is safe over TLS.

`websockets.sync` reads in one thread while it writes in another. OpenSSL does not allow that, and the connection breaks
if a session ticket arrives at that moment.
"""

import socket

from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import Event
from websockets.uri import parse_uri


class WebSocket:
    """A client of an echo server. The timeout is that of `stream`."""

    def __init__(self, stream: socket.socket, url: str) -> None:
        self._stream, self._protocol = stream, ClientProtocol(parse_uri(url))
        self._protocol.send_request(self._protocol.connect())
        self._send_and_receive()

    def exchange(self, message: str) -> str:
        self._protocol.send_text(message.encode())
        while True:
            for event in self._send_and_receive():
                if isinstance(event, Frame) and event.opcode is Opcode.TEXT:
                    return bytes(event.data).decode()

    def close(self) -> None:
        self._stream.close()

    def _send_and_receive(self) -> list[Event]:
        self._stream.sendall(b"".join(self._protocol.data_to_send()))
        while not (events := self._protocol.events_received()):
            if not (data := self._stream.recv(65536)):
                raise ConnectionError(f"closed by the server in state {self._protocol.state.name}")
            self._protocol.receive_data(data)
            if error := self._protocol.handshake_exc or self._protocol.parser_exc:
                raise error
        return events
