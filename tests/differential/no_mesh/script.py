"""A case: what a client and a server do, step by step. Plain data, so that it prints as its own reproduction."""

from dataclasses import dataclass, field
from typing import Literal

Header = tuple[bytes, bytes]
Direction = Literal["request", "response"]
# `http2-few` is an HTTP/2 server with a low stream limit.
Protocol = Literal["http", "http2", "http2-few", "tcp"]

STREAM_LIMITS: dict[Protocol, int] = {"http2": 100, "http2-few": 4}
# Tells the server which exchange a request belongs to: `<case>.<index>`.
CASE_HEADER = b"x-case"


@dataclass(frozen=True)
class Send:
    """Writes bytes, or HTTP/2 DATA frames."""

    data: bytes
    end_stream: bool = False


@dataclass(frozen=True)
class SendRequest:
    """Writes an HTTP/1 request. A client with `http_proxy` makes the target absolute."""

    method: bytes
    target: bytes
    rest: bytes


@dataclass(frozen=True)
class SendHeaders:
    """Writes HTTP/2 headers or trailers."""

    headers: list[Header]
    end_stream: bool = False


@dataclass(frozen=True)
class ResetStream:
    code: int


@dataclass(frozen=True)
class Wait:
    """Waits until the receiver of a message has this part or this many body bytes, or until the message has ended.

    In a TCP case, the head has arrived when the receiver is connected. `exchange` defaults to the step's own.
    """

    direction: Direction
    until: Literal["interim", "head", "end"] | int
    exchange: int | None = None


# `hold` and `release` stop and resume the window updates of an HTTP/2 stream.
Action = Literal["half-close", "close", "reset", "goaway", "hold", "release", "wait-for-all-requests", "wait-for-close"]
Step = Send | SendRequest | SendHeaders | ResetStream | Wait | Action


@dataclass
class Exchange:
    """One request and its response. The server's steps start each time the request's head arrives."""

    method: bytes
    client: list[Step]
    server: list[Step]
    # The bytes after the request's head are a tunnel's.
    is_upgrade: bool = False


@dataclass(frozen=True)
class Rejection:
    """A documented way in which the mesh may refuse a case."""

    kind: str
    # 0 if there is no response.
    status: int
    # How often the server must have seen the request.
    requests: int


@dataclass
class Case:
    protocol: Protocol
    # What is unusual about the case. Differences are grouped by it.
    feature: str
    exchanges: list[Exchange]
    is_pipelined: bool = False
    # HTTP/2 exchanges run concurrently, spread over this many connections.
    connections: int = 1
    slow_reader: Direction | None = None
    # A reset overtakes data, so even a direct connection delivers only some prefix.
    loses_data: bool = False
    rejection: Rejection | None = None
    # Documented kinds that only this case may show.
    allowed: set[str] = field(default_factory=set)


def abbreviate(value: object, length: int = 360) -> str:
    text = repr(value)
    return text if len(text) <= length else f"{text[: length - 60]} ... {text[-40:]} ({len(text)} characters)"


def describe_case(case: Case) -> str:
    lines = [f"{case.protocol}, {case.feature}, {len(case.exchanges)} exchanges"]
    for exchange in case.exchanges[:3]:
        lines += [f"  client: {abbreviate(step)}" for step in exchange.client]
        lines += [f"  server: {abbreviate(step)}" for step in exchange.server]
    return "\n".join(lines)


def measure_case(case: Case) -> int:
    """A size for choosing the smallest example."""
    steps = [step for exchange in case.exchanges for step in exchange.client + exchange.server]
    return sum(20 + len(step.data) if isinstance(step, Send) else len(repr(step)) for step in steps)
