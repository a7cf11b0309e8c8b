"""The Gateway that the checks share, and curl as its client."""

import json
import shlex
from dataclasses import dataclass
from typing import Any

from differential.checks import expect
from differential.edge.certificates import Authority
from differential.edge.checks.applications import (
    DescribingServer,
    StallingHandler,
    start_login_service,
    start_websocket_echo,
)
from differential.edge.lab import BLOG, SHOP, VAULT, WIKI, Lab
from differential.edge.objects import (
    GATEWAY,
    GATEWAY_API,
    NAMESPACE,
    Json,
    build_gateway,
    build_https_listener,
    build_object,
    build_route,
    build_rule,
    match_prefix,
    set_request_header,
)
from differential.mesh import Daemon, Service, try_program, wait_until
from differential.servers import BackgroundServer

REQUIRED_CERTIFICATE_PORT, OPTIONAL_CERTIFICATE_PORT, PROXY_PROTOCOL_PORT, TCP_PORT = 8443, 8444, 9443, 7000
TRUSTED_ADDRESS, BLOCKED_ADDRESS, CLIENT_ADDRESS = "127.0.0.2", "127.0.0.66", "127.0.0.9"
BODY_BYTES_MAX = 1 << 20
VERSIONS = {"--http1.1": "1.1", "--http2": "2"}


@dataclass(frozen=True)
class Response:
    """`status` is 0 if there was no response. `facts` are curl's `--write-out` variables."""

    command: str
    status: int
    body: str
    headers: dict[str, list[str]]
    facts: dict[str, Any]

    def expect_status(self, status: int) -> Response:
        if self.status != status:
            detail = self.facts["errormsg"] or self.body[:300]
            raise AssertionError(f"{self.command}: expected status {status}, got {self.status}: {detail}")
        return self

    def received(self) -> Json:
        """The request as the application received it."""
        request: Json = json.loads(self.expect_status(200).body)
        return request

    def expect_received_headers(self, expected: dict[str, str | None]) -> None:
        headers = self.received()["headers"]
        expect(f"{self.command}: headers at the application", {name: headers.get(name) for name in expected}, expected)


class Site:
    """`SHOP` and `BLOG` have one certificate, but a listener each. Routes set `x-route`."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.clients = Authority(lab.directory / "clients.pem")
        self.shop_pair = lab.write_secret("site", SHOP, BLOG)
        self.wiki_pair = lab.write_secret("wiki", WIKI, use_rsa=True)
        self.vault_pair = lab.authority.issue(lab.directory / "vault", VAULT)
        self.application = DescribingServer()
        self.login_port = start_login_service()
        self._istio_ingress: Daemon | None = None
        services = [
            Service("login", 80, self.login_port),
            Service("pay", 80, self.application.port),
            Service("chat", 80, start_websocket_echo()),
            Service("files", 80, BackgroundServer(StallingHandler).port),
            Service("vault", 443, DescribingServer(tls=self.vault_pair).port, "tcp"),
        ]
        lab.start_region("eu")
        lab.start_proxy("eu", "pay", NAMESPACE, services=services)
        lab.apply("eu", [*self._build_gateway(), *build_routes(), build_deny_policy()])
        self.ingress = lab.serve_gateway(
            f'trusted_ranges = ["{TRUSTED_ADDRESS}/32"]\nproxy_protocol_ports = [{PROXY_PROTOCOL_PORT}]\n'
            f"body_bytes_max = {BODY_BYTES_MAX}"
        )
        self.wait_for_status(200, f"https://{SHOP}/")

    def ensure_istio_ingress(self) -> None:
        """Starts the ingress for Istio's Gateways, unless it is running."""
        secrets = self.lab.directory / "secrets"
        settings = f'workload.labels = {{istio = "ingressgateway"}}\ningress.certificates = "{secrets}"'
        self._istio_ingress = self._istio_ingress or self.lab.start_ingress("eu", "istio", NAMESPACE, settings)

    def restart_istio_ingress(self) -> None:
        assert self._istio_ingress
        self.lab.restart(self._istio_ingress)
        self._istio_ingress.process.wait_for_page(self._istio_ingress.admin)

    def curl(self, url: str, *options: object) -> Response:
        command = ["curl", *map(str, options), url]
        common = ["--silent", "--max-time", 30, "--cacert", self.lab.authority.file]
        done = try_program("curl", "--disable", *command[1:], *common, "-w", "%{stderr}[%{json},%{header_json}]")
        # Some versions of curl write the status of a failed request as 000, which is not JSON.
        facts, headers = json.loads(done.stderr.replace(":000,", ":0,"))
        return Response(shlex.join(command), facts["http_code"], done.stdout, headers, facts)

    def wait_for_status(self, status: int, url: str, *options: object) -> None:
        def has_status() -> bool:
            self.lab.check_alive()
            return self.curl(url, *options).status == status

        wait_until(f"{url} responds with {status}", has_status)

    def _build_gateway(self) -> list[Json]:
        def validate(port: int, mode: str) -> Json:
            references = [{"group": "", "kind": "ConfigMap", "name": "clients"}]
            return {"port": port, "tls": {"validation": {"caCertificateRefs": references, "mode": mode}}}

        per_port = [
            validate(REQUIRED_CERTIFICATE_PORT, "AllowValidOnly"),
            validate(OPTIONAL_CERTIFICATE_PORT, "AllowInsecureFallback"),
        ]
        gateway = build_gateway(
            {"name": "http", "port": 80, "protocol": "HTTP"},
            build_https_listener("shop", 443, SHOP, "site"),
            build_https_listener("blog", 443, BLOG, "site"),
            build_https_listener("wiki", 443, WIKI, "wiki"),
            build_https_listener("required", REQUIRED_CERTIFICATE_PORT, SHOP, "site"),
            build_https_listener("optional", OPTIONAL_CERTIFICATE_PORT, SHOP, "site"),
            build_https_listener("balanced", PROXY_PROTOCOL_PORT, SHOP, "site"),
            {"name": "vault", "port": 443, "protocol": "TLS", "hostname": VAULT, "tls": {"mode": "Passthrough"}},
            {"name": "tcp", "port": TCP_PORT, "protocol": "TCP"},
            tls={"frontend": {"default": {}, "perPort": per_port}},
        )
        metadata, data = {"name": "clients", "namespace": NAMESPACE}, {"ca.crt": self.clients.file.read_text()}
        return [gateway, {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}]


def build_routes() -> list[Json]:
    def build_named_rule(prefix: str, name: str) -> Json:
        return build_rule(prefix, "pay", set_request_header("x-route", name))

    redirect = {"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 301}}
    vault = {"backendRefs": [{"name": "vault", "port": 443}]}
    return [
        build_route(
            "shop",
            ["shop", "required", "optional", "balanced"],
            build_named_rule("/", "shop"),
            build_rule("/chat", "chat"),
            build_rule("/files", "files"),
            build_rule("/missing", "no-such-service"),
        ),
        build_route("blog", ["blog"], build_named_rule("/", "blog")),
        build_route("wiki", ["wiki"], build_named_rule("/public", "wiki")),
        build_route("redirect", ["http"], match_prefix("/") | {"filters": [redirect]}, hostnames=[SHOP]),
        build_route("plain", ["http"], build_named_rule("/", "plain"), hostnames=[BLOG]),
        build_route("vault", ["vault"], vault, kind="TLSRoute", hostnames=[VAULT]),
        build_route("vault", ["tcp"], vault, kind="TCPRoute"),
    ]


def build_deny_policy() -> Json:
    rules = [
        {"from": [{"source": {"remoteIpBlocks": [BLOCKED_ADDRESS]}}]},
        # Without a port, a rule with paths would deny every TCP connection.
        {"to": [{"operation": {"ports": ["80"], "paths": ["/admin*"]}}]},
    ]
    targets = [{"group": GATEWAY_API, "kind": "Gateway", "name": GATEWAY}]
    spec = {"targetRefs": targets, "action": "DENY", "rules": rules}
    return build_object("security.istio.io/v1", "AuthorizationPolicy", "blocked", spec)
