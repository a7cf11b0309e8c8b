"""Finds what differs between the outcomes of one request through Envoy and through Isthmus."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from differential.envoy.istio.bootstrap import Decision
from differential.envoy.scenario import Delivery, Headers, Outcome, Request, Scenario

# Each proxy's own headers, and message framing.
PROXY_HEADERS = re.compile(
    r"x-envoy-.*|x-isthmus-.*|x-request-id|x-forwarded-proto|server|date|connection|content-length|transfer-encoding"
)
# These describe the text of a response that a proxy generates.
ERROR_TEXT_HEADERS = ("content-type", "grpc-message", "retry-after")


@dataclass
class Comparison:
    scenario: Scenario
    request: Request
    decision: Decision
    envoy: Outcome
    isthmus: Outcome

    @property
    def envoy_reason(self) -> str:
        """What produced Envoy's response, such as `fault_filter_abort`. The application is `via_upstream`."""
        details = self.envoy.header("x-envoy-note-inbound") or self.envoy.header("x-envoy-note-details")
        if not details and self.request.mode == "http" and not self.decision.rule:
            # Neither response gets the route's headers.
            return "cors_response" if self.envoy.header("access-control-allow-origin") else "route_not_found"
        return re.split(r"[\[{]", details)[0] or "via_upstream"

    @property
    def isthmus_reason(self) -> str:
        return self.isthmus.header("x-isthmus-reason")


@dataclass
class Mismatch:
    """`name` is the header's name if the aspect is a header."""

    aspect: str
    envoy: object
    isthmus: object
    name: str = ""

    def __str__(self) -> str:
        return f"{self.aspect} {self.name}".strip()


def _header_values(headers: Headers) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if name == "x-forwarded-client-cert":
            value = "".join(re.findall(r"URI=[^;,]*", value))
        if name != "x-case" and not PROXY_HEADERS.fullmatch(name):
            values.setdefault(name, []).append(value)
    return {name: ",".join(items) for name, items in values.items()}


def _compare_headers(aspect: str, envoy: Headers, isthmus: Headers, ignored: tuple[str, ...]) -> Iterator[Mismatch]:
    expected, actual = _header_values(envoy), _header_values(isthmus)
    for name in sorted(expected.keys() | actual.keys()):
        if expected.get(name) != actual.get(name) and name not in ignored:
            yield Mismatch(aspect, expected.get(name), actual.get(name), name)


def _compare_deliveries(noun: str, envoy: Delivery, isthmus: Delivery) -> Iterator[Mismatch]:
    for part in ("method", "target", "body"):
        if getattr(envoy, part) != getattr(isthmus, part):
            yield Mismatch(f"{noun} {part}", getattr(envoy, part), getattr(isthmus, part))
    # Envoy's listeners for workloads without policies have no TLS, and so no certificate to report.
    has_identity = any(name == "x-forwarded-client-cert" for name, _ in envoy.headers)
    ignored = () if has_identity else ("x-forwarded-client-cert",)
    yield from _compare_headers(f"{noun} header", envoy.headers, isthmus.headers, ignored)


def _compare_mirrors(envoy: list[Delivery], isthmus: list[Delivery]) -> Iterator[Mismatch]:
    expected, actual = (sorted(items, key=lambda item: item.endpoint.port) for items in (envoy, isthmus))
    expected_ports, actual_ports = ([item.endpoint.port for item in items] for items in (expected, actual))
    if expected_ports != actual_ports:
        yield Mismatch("mirrored ports", expected_ports, actual_ports)
    elif expected:
        yield from _compare_deliveries("mirrored", expected[0], actual[0])


def find_mismatches(comparison: Comparison) -> list[Mismatch]:
    """A different route, number of attempts or status is reported alone, because everything else follows from it."""
    envoy, isthmus, decision = comparison.envoy, comparison.isthmus, comparison.decision
    strays = {str(item.endpoint) for item in isthmus.deliveries if item.endpoint not in decision.endpoints}
    attempts = len(envoy.deliveries), len(isthmus.deliveries)
    decisive = [
        Mismatch("summary", envoy.summary, isthmus.summary),
        Mismatch("attempts", *(attempts if all(attempts) else (0, 0))),
        Mismatch("status", envoy.status, isthmus.status),
        Mismatch("delivered", bool(envoy.deliveries), bool(isthmus.deliveries)),
    ]
    if strays and envoy.deliveries:
        return [Mismatch("destination", [str(endpoint) for endpoint in decision.endpoints], sorted(strays))]
    if mismatch := next((item for item in decisive if item.envoy != item.isthmus), None):
        return [mismatch]
    if envoy.summary:
        return []
    is_error_text = comparison.envoy_reason not in ("via_upstream", "direct_response", "cors_response")
    ignored = ERROR_TEXT_HEADERS if is_error_text else ()
    mismatches = list(_compare_headers("response header", envoy.headers, isthmus.headers, ignored))
    if not is_error_text and envoy.body != isthmus.body:
        mismatches.append(Mismatch("response body", envoy.body, isthmus.body))
    if "DI" in envoy.header("x-envoy-note-flags").split(","):
        delay = float(decision.rule["fault"]["delay"]["fixedDelay"].removesuffix("s"))
        if isthmus.seconds < delay:
            mismatches.append(Mismatch("delay", delay, isthmus.seconds))
    if envoy.deliveries:
        mismatches += _compare_deliveries("request", envoy.deliveries[-1], isthmus.deliveries[-1])
    return mismatches + list(_compare_mirrors(envoy.mirrored, isthmus.mirrored))
