"""Drives the application's streams, so that no check depends on a timer."""

import queue
from collections.abc import Iterator


class Feed:
    """A stream gets one message when it begins, and is then silent until `send` or `finish`."""

    def __init__(self) -> None:
        self._queues: list[queue.SimpleQueue[bytes]] = []

    def subscribe(self) -> Iterator[bytes]:
        messages: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        messages.put(b"first")
        self._queues.append(messages)
        return iter(messages.get, b"")

    def send(self, message: bytes) -> None:
        for messages in self._queues:
            messages.put(message)

    def finish(self) -> None:
        self.send(b"last")
        self.send(b"")
        self._queues.clear()
