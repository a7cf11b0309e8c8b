"""Where and how a client connects, and what all clients offer."""

import itertools
from dataclasses import dataclass, field
from typing import Protocol

from differential.edge.lab import FAR, SHOP
from differential.edge.objects import Json
from differential.mesh import allocate_port

# Only ends a call that is stuck.
TIMEOUT_SECONDS = 90


@dataclass(frozen=True)
class Transport:
    is_http2: bool
    is_tls: bool
    is_far: bool = False

    def __str__(self) -> str:
        return ("HTTP/2" if self.is_http2 else "HTTP/1.1") + " with TLS" * self.is_tls + " from 50 ms" * self.is_far


QUICK_TRANSPORTS = [Transport(is_http2=True, is_tls=True), Transport(is_http2=False, is_tls=False)]
ALL_TRANSPORTS = [Transport(*flags) for flags in itertools.product((False, True), repeat=3)]


@dataclass(frozen=True)
class Ports:
    name: str
    plain: int = field(default_factory=allocate_port)
    tls: int = field(default_factory=allocate_port)


@dataclass(frozen=True)
class Target:
    ports: Ports
    transport: Transport

    def __str__(self) -> str:
        return f"{self.ports.name} by {self.transport}"

    @property
    def host(self) -> str:
        return FAR if self.transport.is_far else SHOP

    @property
    def port(self) -> int:
        return self.ports.tls if self.transport.is_tls else self.ports.plain

    @property
    def url(self) -> str:
        return f"{'https' if self.transport.is_tls else 'http'}://{self.host}:{self.port}"


@dataclass
class Stream:
    """`state` is `open`, `complete` or `cut`. `received` grows with each message."""

    state: str = "open"
    received: int = 0


class Client(Protocol):
    name: str
    target: Target

    def run_cases(self, body_bytes: int) -> Json:
        """Returns what the client saw in each case. The result of a case that failed has the key `error`."""

    def open_streams(self) -> None:
        """Opens streams that follow the application's `Feed`."""

    def read_streams(self) -> dict[str, Stream]: ...

    def close(self) -> None: ...
