"""HTTP/1 cases. Each is an ordinary random exchange with one unusual feature."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Literal

from differential.no_mesh import tcp_cases, vocabulary
from differential.no_mesh.script import CASE_HEADER, Case, Exchange, Header, Rejection, Send, SendRequest, Step, Wait

Framing = Literal["none", "length", "chunked", "close"]

CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
# The limit is 64 KiB. This leaves room for the method and an absolute target.
HEAD_BYTES_SAFE = 65536 - 50


def format_fields(fields: Sequence[Header]) -> bytes:
    return b"".join(b"%s: %s\r\n" % field for field in fields)


@dataclass
class Draft:
    """A message before it is written. `start` is the status line, or the version of a request."""

    start: bytes
    headers: list[Header]
    framing: Framing
    parts: list[bytes]
    trailers: list[Header] = field(default_factory=list)
    # Lines to write verbatim after the headers.
    raw: bytes = b""
    chunk_size_format: bytes = b"%x"
    # A response to HEAD, or a 304, declares a body and does not send it.
    omits_body: bool = False

    def head(self) -> bytes:
        framing = {
            "length": b"Content-Length: %d\r\n" % sum(map(len, self.parts)),
            "chunked": b"Transfer-Encoding: chunked\r\n",
        }.get(self.framing, b"")
        return self.start + b"\r\n" + format_fields(self.headers) + self.raw + framing + b"\r\n"

    def encode(self, part: bytes) -> bytes:
        is_chunk = self.framing == "chunked" and part
        return self.chunk_size_format % len(part) + b"\r\n" + part + b"\r\n" if is_chunk else part

    def tail(self) -> bytes:
        return b"0\r\n" + format_fields(self.trailers) + b"\r\n" if self.framing == "chunked" else b""

    def body(self) -> bytes:
        is_absent = self.omits_body or self.framing == "none"
        return b"" if is_absent else b"".join(map(self.encode, self.parts)) + self.tail()

    def lockstep(self, wait: Callable[[int], Wait]) -> list[Step]:
        """Sends each part only after the previous one has arrived, and not the end of the body."""
        steps: list[Step] = [wait(0)]
        for count, part in enumerate(self.parts, 1):
            steps += [Send(self.encode(part)), wait(sum(map(len, self.parts[:count])))]
        return steps


class Builder:
    """An ordinary exchange, which a feature changes. With `has_bodies`, both messages have a body."""

    def __init__(self, random: Random, host: bytes, tag: bytes, has_bodies: bool = False) -> None:
        self.random, self.host, self.tag = random, host, tag
        self.method = random.choice(vocabulary.BODY_METHODS if has_bodies else vocabulary.METHODS)
        self.target = vocabulary.generate_target(random)
        headers = vocabulary.generate_headers(random, vocabulary.REQUEST_HEADERS)
        headers.insert(random.choice([0, 0, len(headers)]), (random.choice([b"Host", b"Host", b"host"]), host))
        self.request = self._draft(b" HTTP/1.1", [*headers, (CASE_HEADER, tag)], has_bodies)
        if not has_bodies and random.random() < (0.1 if self.method in vocabulary.BODY_METHODS else 0.9):
            self.request.framing = "none"
        status = b"200 OK" if has_bodies else random.choice(vocabulary.STATUS_LINES)
        headers = vocabulary.generate_headers(random, vocabulary.RESPONSE_HEADERS)
        self.response = self._draft(b"HTTP/1.1 " + status, headers, has_bodies)
        self.response.omits_body = self.method == b"HEAD" or status.startswith(b"304")
        if status.startswith((b"204", b"205")):
            self.response.framing, self.response.parts = "none" if status.startswith(b"204") else "length", []

    def _draft(self, start: bytes, headers: list[Header], has_body: bool) -> Draft:
        is_single = not has_body and self.random.random() < 0.7
        parts = [vocabulary.generate_body(self.random)] if is_single else vocabulary.generate_parts(self.random)
        return Draft(start, headers, self.random.choice(["length", "length", "chunked"]), parts)

    def sibling(self, index: int = 0, has_bodies: bool = False) -> Builder:
        return Builder(self.random, self.host, b"%s.%d" % (self.tag.partition(b".")[0], index), has_bodies)

    def send_request(self, body: bytes = b"") -> SendRequest:
        return SendRequest(self.method, self.target, self.request.head() + body)

    def respond(self) -> list[Step]:
        closes = self.response.framing == "close" or (b"Connection", b"close") in self.response.headers
        send = Send(self.response.head() + self.response.body())
        return [send, "close"] if closes else [send]

    def exchange(self, client: list[Step] | None = None, server: list[Step] | None = None) -> Exchange:
        client = client or [self.send_request(self.request.body())]
        return Exchange(self.method, client, server or [Wait("request", "end"), *self.respond()])

    def case(self, feature: str, client: list[Step] | None = None, server: list[Step] | None = None) -> Case:
        return Case("http", feature, [self.exchange(client, server)])

    def rejected(self, feature: str, kind: str, status: int) -> Case:
        case = self.case(feature)
        case.rejection = Rejection(kind, status, requests=1 if status == 502 else 0)
        return case


def ordinary(builder: Builder) -> Case:
    return builder.case("ordinary")


def several_requests(builder: Builder) -> Case:
    exchanges = [builder.sibling(index).exchange() for index in range(builder.random.randint(2, 5))]
    return Case("http", "keep-alive", exchanges)


def pipelining(builder: Builder) -> Case:
    builders = [builder.sibling(index) for index in range(builder.random.randint(2, 6))]
    for each in builders:
        each.request.parts = [part[:1000] for part in each.request.parts]
    return Case("http", "pipelining", [each.exchange() for each in builders], is_pipelined=True)


def unusual_target(builder: Builder) -> Case:
    random = builder.random
    feature = random.choice(["unescaped target"] * 4 + ["long target", "OPTIONS *", "host form"])
    if feature == "unescaped target":
        builder.target = vocabulary.generate_unescaped_target(random)
    elif feature == "long target":
        builder.target = b"/search?q=" + b"a" * random.choice([2000, 8200, 33000])
    elif feature == "OPTIONS *":
        builder = builder.sibling(has_bodies=True)
        builder.method, builder.target, builder.request.framing = b"OPTIONS", b"*", "none"
    else:
        host = builder.host
        builder.host = random.choice([host + b":80", host.upper(), host + b".svc.cluster.local", host + b"."])
        # An absolute target replaces `Host`, so these forms are sent as they are on every route.
        builder = builder.sibling()
        start = b"%s %s" % (builder.method, builder.target)
        return builder.case(feature, [Send(start + builder.request.head() + builder.request.body())])
    return builder.case(feature)


def header_limits(builder: Builder) -> Case:
    random = builder.random
    side = random.choice(["request", "response"])
    draft = builder.request if side == "request" else builder.response
    status = 431 if side == "request" else 502
    if random.random() < 0.4:
        count = random.choice([80, random.randint(90, 102), 150, 400])
        draft.headers += vocabulary.generate_many_headers(random, count)
        return builder.case(f"many {side} headers")
    size = random.choice([9000, 33000, 54000, 65536 - random.randrange(150), 65536 - random.randrange(2000), 70000])
    draft.headers += vocabulary.generate_large_headers(random, size - len(draft.head()) - len(builder.target))
    if size <= HEAD_BYTES_SAFE:
        return builder.case(f"large {side} headers")
    return builder.rejected(f"{side} headers near the limit", "header-size", status)


def connection_options(builder: Builder) -> Case:
    random, request, response = builder.random, builder.request, builder.response
    feature = random.choice(["client closes", "server closes", "hop-by-hop headers", "repeated Cookie", "identity"])
    if feature == "client closes":
        request.headers.append((b"Connection", random.choice([b"close", b"Close", b"TE, close"])))
    if feature.endswith("closes"):
        response.headers.append((b"Connection", b"close"))
    elif feature == "hop-by-hop headers":
        options = [(b"Connection", b"Keep-Alive, X-Hop"), (b"X-Hop", b"1"), (b"Keep-Alive", b"timeout=5")]
        request.headers[1:1] = [*options, (b"TE", random.choice([b"trailers", b"deflate,gzip;q=0.3"]))]
        response.headers[:0] = options
    elif feature == "repeated Cookie":
        request.headers += [(b"Cookie", b"c=3"), (b"Cookie", b"d=4")]
    else:
        request.headers.append((b"X-Forwarded-Client-Cert", b"URI=spiffe://other/ns/a/sa/b"))
    return builder.case(feature)


def http_10(builder: Builder) -> Case:
    random, request, response = builder.random, builder.request, builder.response
    feature = random.choice(["HTTP/1.0 client", "HTTP/1.0 keep-alive", "HTTP/1.0 server", "response until close"])
    if response.framing == "chunked":
        response.framing = "length" if feature == "HTTP/1.0 keep-alive" else "close"
    if feature in ("HTTP/1.0 client", "HTTP/1.0 keep-alive"):
        request.start = b" HTTP/1.0"
        request.framing = "length" if request.framing == "chunked" else request.framing
    if feature == "HTTP/1.0 keep-alive":
        request.headers.append((b"Connection", b"Keep-Alive"))
        response.headers.append((b"Connection", b"Keep-Alive"))
    elif feature == "HTTP/1.0 server":
        response.start = response.start.replace(b"1.1", b"1.0", 1)
        return builder.case(feature, server=[Wait("request", "end"), *builder.respond(), "close"])
    else:
        response.headers.append((b"Connection", b"close"))
    return builder.case(feature)


def chunks_and_trailers(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    draft = random.choice([builder.request, builder.response])
    draft.framing = "chunked"
    feature = random.choice(["trailers", "trailers", "chunk syntax", "tiny chunks"])
    if feature == "trailers":
        draft.trailers = vocabulary.generate_trailers(random)
        draft.parts = random.choice([draft.parts, draft.parts, []])
        if random.random() < 0.5:
            draft.headers.append((b"Trailer", b", ".join(name for name, _ in draft.trailers)))
    elif feature == "chunk syntax":
        draft.chunk_size_format = random.choice([b"%X", b"%08x", b"%016x", b"%x ", b"%x;a=b", b'%x; a="b;c"'])
        feature += f" {draft.chunk_size_format.decode()}"
    else:
        draft.parts = [b"%d" % index for index in range(300)]
    return builder.case(feature)


def sloppy_response(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    # Also with methods that a proxy may repeat.
    builder.method = random.choice([b"POST", b"PUT", b"DELETE", b"GET"])
    builder.request.framing = "length" if builder.method.startswith(b"P") else "none"
    response = builder.response
    length = sum(map(len, response.parts))
    variants: dict[str, tuple[Framing, bytes]] = {
        "chunked twice": ("chunked", b"Transfer-Encoding: chunked\r\n"),
        "chunked and length": ("chunked", b"Content-Length: %d\r\n" % length),
        "length twice": ("length", b"Content-Length: %d\r\n" % length),
        "length list": ("length", b"Content-Length: %d, %d\r\n" % (length, length)),
        "identity coding": ("length", b"Transfer-Encoding: identity\r\n"),
        "folded header": (response.framing, b"X-Folded: a,\r\n%sb\r\n" % random.choice([b" ", b"\t"])),
        "space before colon": (response.framing, b"X-Spaced : a\r\n"),
        "header whitespace": (response.framing, b"X-Tight:a\r\nX-Loose: \t a \t\r\nX-Bare:\r\n"),
        "line without colon": (response.framing, b"Status 200\r\n"),
        "space in a name": (response.framing, b"Last Modified: today\r\n"),
        "control character": (response.framing, b"X-Control: a%sb\r\n" % random.choice([b"\x01", b"\x1b", b"\x7f"])),
        "two lengths": ("length", b"Content-Length: %d\r\n" % (length + 1)),
    }
    others = ["bare LF", "no reason", "two spaces", "204 with length", "204 chunked", "not HTTP"]
    feature = random.choice([*variants, *others])
    if feature in variants:
        response.framing, response.raw = variants[feature]
    elif feature in ("no reason", "two spaces", "not HTTP"):
        response.start = {"no reason": b"HTTP/1.1 200", "two spaces": b"HTTP/1.1  200 OK"}.get(feature, b"-ERR unknown")
    elif feature.startswith("204"):
        response.start, response.parts, response.omits_body = b"HTTP/1.1 204 No Content", [], True
        response.framing = "chunked" if feature == "204 chunked" else "length"
    else:
        wire = response.head().replace(b"\r\n", b"\n") + response.body()
        return builder.case(f"response with {feature}", server=[Wait("request", "end"), Send(wire)])
    if feature in ("two lengths", "not HTTP", "control character"):
        response.headers.append((b"Connection", b"close"))
        return builder.rejected(f"response with {feature}", "malformed-response", 502)
    return builder.case(f"response with {feature}")


def sloppy_request(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    request = builder.request
    size = sum(map(len, request.parts))
    length = b"Content-Length: %d\r\n" % size
    ambiguous: dict[str, tuple[Framing, bytes]] = {
        "chunked and length": ("chunked", length),
        "chunked twice": ("chunked", b"Transfer-Encoding: chunked\r\n"),
        "two lengths": ("length", length + b"Content-Length: %d\r\n" % (size + 1)),
        "folded header": (request.framing, b"X-Folded: a,\r\n b\r\n"),
        "space before colon": (request.framing, b"X-Spaced : a\r\n"),
    }
    harmless = ["length twice", "header whitespace", "bare LF", "CRLF after the body", "small writes"]
    feature = random.choice([*ambiguous, *harmless])
    if feature in ambiguous:
        request.framing, request.raw = ambiguous[feature]
        return builder.rejected(f"request with {feature}", "ambiguous-request", 400)
    if feature == "length twice":
        request.framing, request.raw = "length", length
    elif feature == "header whitespace":
        request.raw = b"X-Tight:a\r\nX-Loose: \t a \t\r\nX-Bare:\r\n"
    head, body = request.head(), request.body()
    head = head.replace(b"\r\n", b"\n") if feature == "bare LF" else head
    body += b"\r\n" if feature == "CRLF after the body" else b""
    pieces = [head[at : at + 7] for at in range(0, len(head), 7)] if feature == "small writes" else [head]
    client: list[Step] = [SendRequest(builder.method, builder.target, b""), *map(Send, pieces), Send(body)]
    return builder.case(f"request with {feature}", client)


def informational(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    feature = random.choice(["Expect", "Expect ignored", "Expect refused", "unasked 100", "102", "103"])
    if feature.startswith("Expect"):
        builder.request.headers.append((b"Expect", random.choice([b"100-continue", b"100-Continue"])))
    if feature == "Expect":
        client: list[Step] = [builder.send_request(), Wait("response", "interim"), Send(builder.request.body())]
        return builder.case(feature, client, [Send(CONTINUE), Wait("request", "end"), *builder.respond()])
    if feature == "Expect refused":
        builder.response.start = b"HTTP/1.1 " + random.choice([b"401 Unauthorized", b"417 Expectation Failed"])
        builder.response.headers.append((b"Connection", b"close"))
        return builder.case(feature, [builder.send_request()], builder.respond())
    interim = {
        "unasked 100": CONTINUE,
        "102": b"HTTP/1.1 102 Processing\r\n\r\n" * random.randint(1, 12),
        "103": b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n",
    }.get(feature, b"")
    return builder.case(feature, server=[Wait("request", "end"), Send(interim), *builder.respond()])


def streaming(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    request, response = builder.request, builder.response
    feature = random.choice(["streamed request", "streamed response", "full duplex"])
    upload = [*request.lockstep(lambda count: Wait("request", count)), Send(request.tail())]
    # Otherwise the response would be complete before the request.
    response.framing = "chunked" if feature == "full duplex" else response.framing
    download = [Send(response.head()), *response.lockstep(lambda count: Wait("response", count))]
    if feature == "streamed request":
        return builder.case(feature, [builder.send_request(), *upload])
    if feature == "streamed response":
        return builder.case(feature, server=[Wait("request", "end"), *download, Send(response.tail())])
    client = [builder.send_request(), Wait("response", 1), *upload]
    case = builder.case(feature, client, [*download, Wait("request", "end"), Send(response.tail())])
    case.allowed = {"response-during-upload"}
    return case


def early_response(builder: Builder) -> Case:
    """The server responds to the first part of an upload. It then closes, or reads the rest."""
    builder = builder.sibling(has_bodies=True)
    request = builder.request
    request.parts.append(b"rest")
    first = request.encode(request.parts[0])
    client: list[Step] = [builder.send_request(first), Wait("response", "end")]
    if closes := builder.random.random() < 0.6:
        builder.response.start = b"HTTP/1.1 413 Content Too Large"
        client.append("close")
        builder.response.headers.append((b"Connection", b"close"))
    else:
        client.append(Send(request.body()[len(first) :]))
    feature = "early response and close" if closes else "early response"
    case = builder.case(feature, client, [Wait("request", len(request.parts[0])), *builder.respond()])
    case.allowed = set() if closes else {"early-response", "response-during-upload"}
    return case


def truncation(builder: Builder) -> Case:
    """One end closes or resets the connection after the other has received a part of the message."""
    builder, random = builder.sibling(has_bodies=True), builder.random
    request, response = builder.request, builder.response
    end: Step = "close" if random.random() < 0.5 else "reset"
    feature = random.choice(["truncated request", "truncated response", "canceled response", "canceled request"])
    if feature == "truncated request":
        request.parts.append(b"never sent")
        client = [builder.send_request(), *request.lockstep(lambda count: Wait("request", count))[:-2], end]
        return builder.case(f"{feature} ({end})", client, ["wait-for-close", "close"])
    send = builder.send_request(request.body())
    if feature == "canceled request":
        return builder.case(f"{feature} ({end})", [send, Wait("request", "end"), end], ["wait-for-close", "close"])
    response.parts.append(b"never sent")
    response.framing = random.choice(["length", "chunked", "close"])
    server: list[Step] = [Wait("request", "end"), Send(response.head())]
    partial = [*server, *response.lockstep(lambda count: Wait("response", count))[:-2]]
    if feature == "truncated response":
        return builder.case(f"{feature} ({end})", server=[*partial, end])
    received = Wait("response", sum(map(len, response.parts[:-1])))
    return builder.case(f"{feature} ({end})", [send, received, end], [*partial, "wait-for-close", "close"])


def server_failure(builder: Builder) -> Case:
    feature = builder.random.choice(["gateway error", "close", "reset"])
    if feature == "gateway error":
        builder.response.start = b"HTTP/1.1 " + builder.random.choice(vocabulary.RETRIED_STATUS_LINES)
        builder.response.framing, builder.response.omits_body = "length", builder.method == b"HEAD"
        return builder.case(feature)
    end: Step = "close" if feature == "close" else "reset"
    return builder.case(f"no response ({feature})", server=[Wait("request", "end"), end])


def half_close(builder: Builder) -> Case:
    client: list[Step] = [builder.send_request(builder.request.body()), Wait("request", "end"), "half-close"]
    builder.response.headers.append((b"Connection", b"close"))
    case = builder.case("half-close", client, ["wait-for-close", *builder.respond()])
    case.allowed = {"half-close"}
    return case


def slow_reader(builder: Builder) -> Case:
    builder = builder.sibling(has_bodies=True)
    is_upload = builder.random.random() < 0.5
    (builder.request if is_upload else builder.response).parts = [vocabulary.generate_bulk(builder.random)]
    case = builder.case("slow reader")
    case.slow_reader = "request" if is_upload else "response"
    return case


def upgrade(builder: Builder) -> Case:
    builder, random = builder.sibling(has_bodies=True), builder.random
    offers = [(b"GET", b"websocket")] * 4 + [(b"GET", b"WebSocket"), (b"POST", b"SPDY/3.1"), (b"POST", b"tcp")]
    builder.method, protocol = random.choice([*offers, (b"GET", b"h2c")])
    builder.request.framing, builder.request.parts = "length" if builder.method == b"POST" else "none", []
    connection = random.choice([b"Upgrade", b"upgrade", b"keep-alive, Upgrade"])
    builder.request.headers += [(b"Connection", connection), (b"Upgrade", protocol), (b"Sec-WebSocket-Key", b"a2V5")]
    if protocol == b"h2c" or random.random() < 0.15:
        case = builder.case("declined upgrade")
        case.allowed = {"declined-upgrade"}
        return case
    headers = [(b"Upgrade", protocol), (b"Connection", b"Upgrade"), (b"Sec-WebSocket-Accept", b"YWNjZXB0")]
    builder.response = Draft(b"HTTP/1.1 101 Switching Protocols", headers, "none", [])
    case = tcp_cases.generate_dialog(random, f"{builder.method.decode()} upgrade,")
    dialog = case.exchanges[0]
    client = [builder.send_request(), Wait("response", "head"), *dialog.client]
    case.protocol = "http"
    case.exchanges = [Exchange(builder.method, client, [*builder.respond(), *dialog.server], is_upgrade=True)]
    return case


WEIGHTS: dict[Callable[[Builder], Case], int] = {
    ordinary: 10,
    several_requests: 2,
    pipelining: 3,
    unusual_target: 6,
    header_limits: 6,
    connection_options: 4,
    http_10: 4,
    chunks_and_trailers: 5,
    sloppy_response: 9,
    sloppy_request: 4,
    informational: 4,
    streaming: 3,
    early_response: 2,
    truncation: 5,
    server_failure: 3,
    half_close: 1,
    slow_reader: 1,
    upgrade: 7,
}


def generate_case(random: Random, number: int, host: bytes) -> Case:
    (feature,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
    return feature(Builder(random, host, b"%d.0" % number))
