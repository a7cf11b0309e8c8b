"""Names the differences between a direct run of a case and one through the mesh.

A kind with hyphens and no spaces is meant to be in docs/reference/differences.md, and is given only under the
conditions that are stated there.
"""

from collections import Counter
from collections.abc import Iterator

from differential.no_mesh.recording import Message, Recording
from differential.no_mesh.script import Case, Direction, Header, abbreviate

# The kind, and what differs.
Difference = tuple[str, str]

IDEMPOTENT_METHODS = {b"GET", b"HEAD", b"PUT", b"DELETE", b"OPTIONS", b"TRACE", b"QUERY"}
MESH_HEADERS = {b"x-forwarded-client-cert", b"x-isthmus-hops"}
HOP_BY_HOP = {b"connection", b"keep-alive", b"te", b"transfer-encoding", b"upgrade"}
# CANCEL, ENHANCE_YOUR_CALM and INADEQUATE_SECURITY.
PRESERVED_RESETS = {"RST_STREAM 8", "RST_STREAM 11", "RST_STREAM 12"}


def contrast(direct: object, mesh: object) -> str:
    return f"direct: {abbreviate(direct)}\nmesh:   {abbreviate(mesh)}"


def summarize(message: Message) -> tuple[object, ...]:
    return (
        message.status,
        *message.values(b"x-isthmus-reason"),
        message.end,
        bytes(message.body[: 200 if message.status >= 400 else 20]),
    )


def compare_recordings(direct: Recording, mesh: Recording) -> Iterator[Difference]:
    case = direct.case
    if direct.is_timed_out or direct.stray_requests or not all(direct.requests):
        detail = f"{summarize(direct.responses[-1])}, stray requests: {abbreviate(direct.stray_requests)}"
        yield f"the case fails without the mesh: {case.feature}", detail
        return
    if mesh.stray_requests:
        yield "request that no client sent", abbreviate(mesh.stray_requests[0])
    if mesh.is_timed_out:
        seen = [f"{sum(map(bool, run.requests))} requests, {summarize(run.responses[-1])}" for run in (direct, mesh)]
        yield f"hangs: {case.feature}", contrast(*seen)
        return
    for index in range(len(case.exchanges)):
        yield from compare_exchange(direct, mesh, index)
    if direct.connection and mesh.connection and direct.responses[-1].status == mesh.responses[-1].status:
        yield from compare_connections(case, direct.connection, mesh.connection)


def compare_exchange(direct: Recording, mesh: Recording, index: int) -> Iterator[Difference]:
    case, requests = direct.case, mesh.requests[index]
    expected, response = direct.responses[index], mesh.responses[index]
    outcome = contrast(summarize(expected), summarize(response)) + f"\nthe server saw {len(requests)} requests"
    if case.rejection and (response.status, len(requests)) == (case.rejection.status, case.rejection.requests):
        yield case.rejection.kind, outcome
        return
    is_unanswered = not expected.has_head and expected.end != "abandoned" and not case.rejection
    if len(requests) > 1:
        may_repeat = is_unanswered or expected.status in (502, 503, 504)
        is_retry = may_repeat and case.exchanges[index].method in IDEMPOTENT_METHODS
        yield "retries" if is_retry else f"request repeated: {case.feature}", outcome
    if requests and is_unanswered and response.status == 502:
        yield "no-response", outcome
    elif requests and "half-close" in case.allowed and not response.has_head:
        yield "half-close", outcome
    elif not requests or expected.status != response.status:
        yield f"status {response.status or 'missing'}: {case.feature}", outcome
        return
    else:
        yield from compare_messages(case, "response", expected, response)
    yield from compare_messages(case, "request", direct.requests[index][0], requests[-1])


def compare_connections(case: Case, direct: str, mesh: str) -> Iterator[Difference]:
    if direct == mesh:
        return
    is_asked_to_close = case.feature in ("client closes", "HTTP/1.0 client")
    if (direct, mesh) == ("closed by eof", "reusable") and not is_asked_to_close:
        kind = "hop-by-hop"
    elif mesh == "closed by eof" and "declined-upgrade" in case.allowed:
        kind = "declined-upgrade"
    elif mesh.startswith("closed") and "response-during-upload" in case.allowed:
        kind = "response-during-upload"
    else:
        kind = f"client's connection: {case.feature}"
    yield kind, contrast(direct, mesh)


def compare_messages(case: Case, direction: Direction, direct: Message, mesh: Message) -> Iterator[Difference]:
    for part in ("method", "target", "reason"):
        if getattr(direct, part) != getattr(mesh, part):
            yield f"{direction} {part}", contrast(getattr(direct, part), getattr(mesh, part))
    if direct.version != mesh.version:
        is_own = mesh.version == b"HTTP/1.1"
        yield "http-version" if is_own else f"{direction} version", contrast(direct.version, mesh.version)
    if mesh.flaws:
        yield f"malformed {direction} forwarded: {case.feature}", contrast(direct.flaws, mesh.flaws)
    elif direct.flaws:
        yield "repaired-syntax", contrast(direct.flaws, mesh.flaws)
    interim = [[(each.status, each.headers) for each in message.interim] for message in (direct, mesh)]
    if interim[0] != interim[1]:
        yield f"1xx responses: {case.feature}", contrast(*interim)
    yield from compare_headers(case, direction, direct, mesh)
    yield from compare_bodies(case, direction, direct, mesh)


def compare_bodies(case: Case, direction: Direction, direct: Message, mesh: Message) -> Iterator[Difference]:
    ends = contrast(*(f"{len(message.body)} bytes, {message.end}" for message in (direct, mesh)))
    is_cut = mesh.end != "complete" and direct.body.startswith(mesh.body)
    if direction == "request" and "early-response" in case.allowed and is_cut:
        yield "early-response", ends
        return
    is_replaced = direct.end.startswith("RST_STREAM") and direct.end not in PRESERVED_RESETS
    common = min(len(direct.body), len(mesh.body)) if case.loses_data else None
    if direct.body[:common] != mesh.body[:common]:
        yield f"{direction} body: {case.feature}", ends
    elif direction == "response" and is_replaced and direct.end != mesh.end == "RST_STREAM 2":
        yield "reset-code", ends
    elif direct.end != mesh.end:
        is_tunnel = case.protocol == "tcp" or case.exchanges[0].is_upgrade
        is_abort = direct.end in ("eof", "reset") and mesh.end.startswith(("eof", "reset", "RST_STREAM"))
        is_canceled = direction == "request" and direct.end.startswith("RST_STREAM") and mesh.end == "RST_STREAM 8"
        is_abort = (is_abort or is_canceled) and mesh.end != "RST_STREAM 0" and not is_tunnel
        yield "aborted-message" if is_abort else f"end of the {direction}: {case.feature}", ends
    yield from compare_fields(case, f"{direction} trailer", direct.trailers, mesh.trailers)


def compare_headers(case: Case, direction: Direction, direct: Message, mesh: Message) -> Iterator[Difference]:
    sides = [direct.headers, mesh.headers]

    def set_aside(kind: str, names: set[bytes]) -> Iterator[Difference]:
        removed = [[header for header in side if header[0].lower() in names] for side in sides]
        sides[:] = [[header for header in side if header[0].lower() not in names] for side in sides]
        if removed[0] != removed[1]:
            yield kind, contrast(*removed)

    if direction == "request":
        request_id = set() if direct.values(b"x-request-id") else {b"x-request-id"}
        yield from set_aside("mesh-headers", MESH_HEADERS | request_id)
    if case.exchanges[0].is_upgrade and (
        direct.values(b"upgrade") != mesh.values(b"upgrade") or b"upgrade" not in mesh.tokens(b"connection")
    ):
        yield f"{direction} upgrade headers", contrast(*sides)
    if case.protocol == "http":
        # A length must arrive if it was the message's only framing, and the status allows it.
        is_framing = len(direct.tokens(b"content-length")) == 1 and not direct.values(b"transfer-encoding")
        length = set() if is_framing and direct.status != 204 else {b"content-length"}
        yield from set_aside("hop-by-hop", HOP_BY_HOP | set(direct.tokens(b"connection")) | length)
    if "invalid header name" in direct.flaws:
        yield from set_aside("repaired-syntax", {name.lower() for name, _ in direct.headers if b" " in name})
    yield from compare_fields(case, f"{direction} header", *sides)


def compare_fields(case: Case, what: str, direct: list[Header], mesh: list[Header]) -> Iterator[Difference]:
    if direct == mesh:
        return
    groups = [group_values(direct), group_values(mesh)]
    if changed := {name for name in groups[0] | groups[1] if groups[0].get(name) != groups[1].get(name)}:
        fields = [[field for field in side if field[0].lower() in changed] for side in (direct, mesh)]
        yield f"{what} values: {min(changed).decode('latin-1').rstrip('0123456789')}", contrast(*fields)
        return
    if lost := Counter(direct) - Counter(mesh):
        spelled = Counter(mesh) - Counter(direct)
        yield f"{what} name case", contrast([name for name, _ in lost], [name for name, _ in spelled])
    names = [[name.lower() for name, _ in side] for side in (direct, mesh)]
    if names[0] != names[1]:
        is_grouped = case.protocol != "http" and names[1] == sorted(names[0], key=names[0].index)
        yield "http2-header-order" if is_grouped else f"{what} order", contrast(*names)


def group_values(fields: list[Header]) -> dict[bytes, list[bytes]]:
    groups: dict[bytes, list[bytes]] = {}
    for name, value in fields:
        groups.setdefault(name.lower(), []).append(value)
    return groups
