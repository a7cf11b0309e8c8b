"""Requests, and assertions that poll for their results."""

import http.client
import json
import ssl
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from differential.checks import eventually
from differential.istio_tasks.network import Dialer, dial_captured

# The name of the server that responded with 200, another status, or CLOSED.
Outcome = str | int
CLOSED = "no response"


@dataclass(frozen=True)
class Request:
    """A request on a new connection, by default from the captured client `web.shop`."""

    url: str
    headers: Mapping[str, str] = field(default_factory=dict)
    method: str = "GET"
    dial: Dialer = dial_captured
    tls: ssl.SSLContext | None = None
    body: bytes | None = None

    def send(self) -> tuple[http.client.HTTPResponse, bytes]:
        url = urlsplit(self.url)
        assert url.hostname
        with closing(http.client.HTTPConnection(url.netloc)) as connection:
            connection.sock = self.dial(url.hostname, url.port or (443 if self.tls else 80))
            if self.tls:
                connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=url.hostname)
            connection.request(self.method, url.path or "/", self.body, headers=self.headers)
            response = connection.getresponse()
            return response, response.read()

    def fetch_outcome(self) -> Outcome:
        try:
            response, _ = self.send()
        except OSError, http.client.HTTPException:
            return CLOSED
        return response.getheader("x-served-by", "") if response.status == 200 else response.status

    def fetch_forwarded_header(self, name: str) -> str:
        """Returns a header as the server got it, or else an empty string."""
        response, body = self.send()
        return str(json.loads(body).get(name, "")) if response.status == 200 else ""


def expect_outcomes(what: str, *cases: tuple[Request, Outcome], repeat: int = 1) -> None:
    """Waits until all cases hold in one round, so that the previous rules cannot satisfy some of them."""
    eventually(
        what,
        lambda: [{request.fetch_outcome() for _ in range(repeat)} for request, _ in cases],
        [{outcome} for _, outcome in cases],
    )


def expect_always(what: str, *cases: tuple[Request, Outcome]) -> None:
    """For outcomes that load balancing could also produce by chance."""
    expect_outcomes(what, *cases, repeat=10)


def expect_shares(what: str, request: Request, percents: Mapping[Outcome, int]) -> None:
    """Waits for a sample that has exactly these outcomes, each within 12 points of its share."""
    size = 50 if len(percents) > 1 else 10

    def measure() -> dict[Outcome, int]:
        counts = Counter(request.fetch_outcome() for _ in range(size))
        shares = {outcome: 100 * count // size for outcome, count in counts.items()}
        return shares | {it: percents[it] for it in shares if it in percents and abs(shares[it] - percents[it]) <= 12}

    eventually(what, measure, percents)
