"""How programs call each other: by glibc's resolver, through pools, and without any retry."""

import contextlib
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pg8000.native  # type: ignore[import-untyped]

from differential.game_day.record import Failure

HOST = socket.gethostname()
# Inner calls give up first, so that the client learns which step failed.
DATABASE_TIMEOUT, GRPC_TIMEOUT, CLIENT_TIMEOUT = 4, 5, 6
DATABASE_PASSWORD = "game-day"


@dataclass
class PooledConnection:
    connection: Any
    opened: float
    worked: float | None = None


class CallError(Exception):
    def __init__(self, failure: Failure) -> None:
        self.failure = failure


@contextlib.contextmanager
def calling(target: str, stream: PooledConnection | None = None) -> Iterator[None]:
    """Blames any error on this step, unless it already names one further down the chain."""
    since, worked = (stream.opened, stream.worked) if stream else (time.monotonic(), None)
    try:
        yield
    except CallError:
        raise
    except Exception as error:
        text = " ".join(f"{type(error).__name__}: {error}".split())[:300]
        is_lookup = isinstance(error, socket.gaierror)
        raise CallError(Failure(HOST, target, text, since, is_lookup, worked)) from error


class Pool:
    """Keeps up to two idle connections and uses them in turn. One that fails is closed.

    HTTP pools skip connections that the server has closed. Without `is_closed`, a connection is one long stream.
    """

    def __init__(self, target: str, connect: Callable[[], Any], is_closed: Callable[[Any], bool] | None = None) -> None:
        self._target, self._connect, self._is_closed = target, connect, is_closed
        self._idle: deque[PooledConnection] = deque()

    @contextlib.contextmanager
    def borrow(self) -> Iterator[Any]:
        now = time.monotonic()
        with calling(self._target):
            entry = self._take_idle() or PooledConnection(self._connect(), now)

        is_kept = False
        try:
            with calling(self._target, None if self._is_closed else entry):
                yield entry.connection
            entry.worked = now
            is_kept = len(self._idle) < 2
        finally:
            if is_kept:
                self._idle.append(entry)
            else:
                with contextlib.suppress(Exception):
                    entry.connection.close()

    def _take_idle(self) -> PooledConnection | None:
        with contextlib.suppress(IndexError):
            while True:
                entry = self._idle.popleft()
                if not (self._is_closed and self._is_closed(entry.connection)):
                    return entry
                entry.connection.close()
        return None


def open_socket(name: str, port: int, timeout: float) -> socket.socket:
    """Reports the first address's error. That of the last would only say that the machine has no IPv6."""
    try:
        stream = socket.create_connection((name, port), timeout, all_errors=True)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return stream


def connect_to_database(name: str) -> Any:
    stream = open_socket(name, 5432, DATABASE_TIMEOUT)
    return pg8000.native.Connection("postgres", password=DATABASE_PASSWORD, sock=stream, ssl_context=False)
