"""HTTP/2 cases, with prior knowledge and without TLS, as gRPC uses it."""

from collections.abc import Callable
from random import Random

from h2.errors import ErrorCodes

from differential.no_mesh import vocabulary
from differential.no_mesh.script import (
    CASE_HEADER,
    STREAM_LIMITS,
    Case,
    Exchange,
    Header,
    Protocol,
    Rejection,
    ResetStream,
    Send,
    SendHeaders,
    Step,
    Wait,
)

GRPC_HEADERS = [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
RESET_CODES = [ErrorCodes.CANCEL, ErrorCodes.INTERNAL_ERROR, ErrorCodes.ENHANCE_YOUR_CALM]
CODES_AFTER_RESPONSE = [ErrorCodes.INADEQUATE_SECURITY, ErrorCodes.REFUSED_STREAM, ErrorCodes.NO_ERROR]


def lowercase(headers: list[Header]) -> list[Header]:
    return [(name.lower(), value) for name, value in headers]


def send_message(head: list[Header], parts: list[bytes], trailers: list[Header]) -> list[Step]:
    steps: list[Step] = [SendHeaders(lowercase(head), not parts and not trailers)]
    steps += [Send(part, count == len(parts) and not trailers) for count, part in enumerate(parts, 1)]
    return [*steps, SendHeaders(lowercase(trailers), True)] if trailers else steps


class Builder:
    """An ordinary exchange with a body in each direction, which a feature changes."""

    def __init__(self, random: Random, number: int, host: Callable[[Protocol], bytes], index: int = 0) -> None:
        self.random, self.number, self.host, self.index = random, number, host, index
        self.protocol: Protocol = "http2"
        self.method, self.status = random.choice(vocabulary.BODY_METHODS), b"200"
        self.target = vocabulary.generate_target(random)
        self.request_headers = vocabulary.generate_headers(random, vocabulary.REQUEST_HEADERS)
        self.response_headers = vocabulary.generate_headers(random, vocabulary.RESPONSE_HEADERS)
        self.upload, self.download = vocabulary.generate_parts(random), vocabulary.generate_parts(random)
        self.request_trailers: list[Header] = []
        self.response_trailers: list[Header] = []

    def sibling(self, index: int) -> Builder:
        return Builder(self.random, self.number, self.host, index)

    def request(self) -> list[Step]:
        head = [(b":method", self.method), (b":scheme", b"http"), (b":authority", self.host(self.protocol))]
        head += [(b":path", self.target), *self.request_headers, (CASE_HEADER, b"%d.%d" % (self.number, self.index))]
        return send_message(head, self.upload, self.request_trailers)

    def response(self) -> list[Step]:
        return send_message([(b":status", self.status), *self.response_headers], self.download, self.response_trailers)

    def exchange(self, client: list[Step] | None = None, server: list[Step] | None = None) -> Exchange:
        return Exchange(self.method, client or self.request(), server or [Wait("request", "end"), *self.response()])

    def case(self, feature: str, client: list[Step] | None = None, server: list[Step] | None = None) -> Case:
        return Case("http2", feature, [self.exchange(client, server)])


def ordinary(builder: Builder) -> Case:
    random = builder.random
    builder.method, builder.status = random.choice(vocabulary.METHODS), random.choice(vocabulary.STATUS_LINES)[:3]
    if builder.method not in vocabulary.BODY_METHODS:
        builder.upload = []
    if builder.method == b"HEAD" or builder.status in (b"204", b"205", b"304"):
        builder.download = []
    for headers, parts in (builder.request_headers, builder.upload), (builder.response_headers, builder.download):
        if parts and random.random() < 0.5:
            headers.append((b"content-length", b"%d" % sum(map(len, parts))))
        if parts and random.random() < 0.3:
            parts.append(b"")
    return builder.case("ordinary")


def unusual_head(builder: Builder) -> Case:
    random = builder.random
    feature = random.choice(["unescaped target", "split cookie", "many headers", "large headers", "too large headers"])
    headers = random.choice([builder.request_headers, builder.response_headers])
    if feature == "unescaped target":
        builder.target = vocabulary.generate_unescaped_target(random)
        if set(builder.target) & set(b'"<>`\xe9'):
            case = builder.case("invalid path")
            case.rejection = Rejection("invalid-http2-path", status=0, requests=0)
            return case
    elif feature == "split cookie":
        builder.request_headers += [(b"cookie", b"c=3"), (b"cookie", b"d=4")]
    elif feature == "many headers":
        headers += vocabulary.generate_many_headers(random, random.choice([80, 101, 400]))
    elif feature == "large headers":
        headers += vocabulary.generate_large_headers(random, random.choice([9000, 17000, 50000]))
    else:
        builder.request_headers += vocabulary.generate_large_headers(random, 65536 - random.randrange(2000))
        case = builder.case("request headers near the limit")
        case.rejection = Rejection("header-size", 431, requests=0)
        return case
    return builder.case(feature)


def trailers(builder: Builder) -> Case:
    random = builder.random
    feature = random.choice(["trailers", "gRPC", "gRPC trailers only"])
    if feature == "trailers":
        builder.request_trailers = random.choice([[], vocabulary.generate_trailers(random)])
        builder.response_trailers = vocabulary.generate_trailers(random)
        builder.download = random.choice([[], builder.download])
        return builder.case(feature)
    builder.method, builder.target = b"POST", b"/shop.Pay/Charge"
    builder.request_headers, builder.response_headers = [*GRPC_HEADERS, (b"key-bin", b"AAE")], GRPC_HEADERS[:1]
    status = [(b"grpc-status", random.choice([b"0", b"0", b"5", b"13", b"14"])), (b"grpc-message", b"a%20b")]
    if feature == "gRPC":
        builder.response_trailers = status
    else:
        builder.response_headers, builder.download = builder.response_headers + status, []
    return builder.case(feature)


def informational(builder: Builder) -> Case:
    if builder.random.random() < 0.5:
        hints = SendHeaders([(b":status", b"103"), (b"link", b"</a.css>; rel=preload")])
        return builder.case("103", server=[Wait("request", "end"), hints, *builder.response()])
    builder.request_headers.append((b"expect", b"100-continue"))
    head, *body = builder.request()
    server = [SendHeaders([(b":status", b"100")]), Wait("request", "end"), *builder.response()]
    return builder.case("Expect", [head, Wait("response", "interim"), *body], server)


def bidirectional(builder: Builder) -> Case:
    """The server echoes each part before the client sends the next."""
    client, server, sent = [builder.request()[0], Wait("response", "head")], builder.response()[:1], 0
    for part in builder.upload:
        sent += len(part)
        client += [Send(part), Wait("response", sent)]
        server += [Wait("request", sent), Send(part)]
    server += [Wait("request", "end"), Send(b"", True)]
    return builder.case("bidirectional stream", [*client, Send(b"", True)], server)


def early_response(builder: Builder) -> Case:
    """The server responds in full, and then stops the upload without an error (RFC 9113, 8.1)."""
    server = [Wait("request", 5), *builder.response(), ResetStream(ErrorCodes.NO_ERROR)]
    return builder.case("early response", [builder.request()[0], Send(b"first")], server)


def resets(builder: Builder) -> Case:
    random = builder.random
    feature = random.choice(["client", "client", "server", "server", "server before the response"])
    ends: list[Step] = [*map(ResetStream, RESET_CODES), "close", "reset"]
    end = random.choice([*ends, *map(ResetStream, CODES_AFTER_RESPONSE)] if feature == "server" else ends)
    if isinstance(end, ResetStream) and feature == "server" and random.random() < 0.5:
        builder.method, builder.request_headers, builder.response_headers = b"POST", GRPC_HEADERS, GRPC_HEADERS[:1]
    label = f"{'stream reset' if isinstance(end, ResetStream) else f'connection {end}'} by the {feature}"
    if feature == "server before the response":
        return builder.case(label, server=[Wait("request", "end"), end])
    client: list[Step] = [builder.request()[0], Send(b"first")]
    server: list[Step] = [Wait("request", 5), builder.response()[0], Send(b"reply")]
    (client if feature == "client" else server).extend([Wait("response", 5), end])
    return builder.case(label, client, server)


def goaway(builder: Builder) -> Case:
    return builder.case("graceful GOAWAY", server=[Wait("request", "end"), "goaway", *builder.response()])


def concurrent_streams(builder: Builder) -> Case:
    exchanges = [builder.sibling(index).exchange() for index in range(builder.random.randint(2, 8))]
    return Case("http2", "concurrent streams", exchanges)


def unread_stream(builder: Builder) -> Case:
    """A response that the client does not read must not hold up another one."""
    builder.upload, builder.download = [], [builder.random.randbytes(4099) * 100]
    other = builder.sibling(1)
    client: list[Step] = [*builder.request(), "hold", Wait("response", "end", exchange=1), "release"]
    server = [Wait("request", "end"), Wait("response", 60000, exchange=0), *other.response()]
    return Case("http2", "unread stream", [builder.exchange(client), other.exchange(server=server)])


def stream_limit(builder: Builder) -> Case:
    """Each client stays within the server's limit, and together they exceed it. All streams are open at once."""
    random = builder.random
    protocol: Protocol = "http2" if random.random() < 0.05 else "http2-few"
    clients, streams = (25, 10) if protocol == "http2" else (random.randint(3, 6), STREAM_LIMITS[protocol])
    exchanges = []
    for index in range(clients * streams):
        each = builder.sibling(index)
        each.protocol, each.upload, each.download = protocol, [b"ping"], [b"pong"]
        exchanges.append(each.exchange(server=["wait-for-all-requests", Wait("request", "end"), *each.response()]))
    return Case(protocol, "stream limit", exchanges, connections=clients)


WEIGHTS: dict[Callable[[Builder], Case], int] = {
    ordinary: 6,
    unusual_head: 4,
    trailers: 4,
    informational: 2,
    bidirectional: 2,
    early_response: 1,
    resets: 5,
    goaway: 1,
    concurrent_streams: 1,
    unread_stream: 1,
    stream_limit: 1,
}


def generate_case(random: Random, number: int, host: Callable[[Protocol], bytes]) -> Case:
    (feature,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
    case = feature(Builder(random, number, host))
    case.feature = f"HTTP/2 {case.feature}"
    return case
