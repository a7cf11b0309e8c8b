"""A proxy's own clients reach meshed services under STRICT. No DNS server knows these names."""

import json

from differential.checks import call, eventually, expect
from differential.consul_api.lab import Application
from differential.edge.objects import build_object
from differential.envoy.authorizer import start_authorizer
from differential.envoy.tokens import key_set, sign_token
from differential.guardrails.shop import ZipkinCollector
from differential.mesh import Mesh, Proxy, Service, allocate_port
from differential.neighbors.workloads import ISTHMUS, SECURITY, start_server

HOST = "helper.shop.svc.cluster.local"
PAY = {"selector": {"matchLabels": {"app": "pay"}}}


def start_site(mesh: Mesh, port: int, protocol: str = "http", pay_toml: str = "") -> tuple[Proxy, Proxy]:
    """Returns the client, and the proxy of the helper on `port`, which admits only the identity of `pay`."""
    mesh.start_region("eu")
    only_pay = {
        "selector": {"matchLabels": {"app": "helper"}},
        "rules": [{"from": [{"source": {"principals": ["*/sa/pay"]}}]}],
    }
    strict = build_object(SECURITY, "PeerAuthentication", "strict", {"mtls": {"mode": "STRICT"}})
    mesh.apply("eu", [strict, build_object(SECURITY, "AuthorizationPolicy", "helper", only_pay)])
    services = [Service("helper", 80, port, protocol)]
    helper = mesh.start_proxy("eu", "helper", "shop", services=services, labels={"app": "helper"})
    start_server(mesh, "pay", labels={"app": "pay"}, extra_toml=pay_toml)
    return mesh.start_proxy("eu", "web", "shop"), helper


def check_provider(mesh: Mesh, protocol: str) -> None:
    def apply_provider(fail_open: bool) -> None:
        provider = {"address": f"{HOST}:80", "protocol": protocol.upper(), "failOpen": fail_open, "timeout": "5s"}
        custom = PAY | {"action": "CUSTOM", "provider": {"name": "ask"}, "rules": [{}]}
        policy = build_object(SECURITY, "AuthorizationPolicy", "ask", custom)
        mesh.apply("eu", [build_object(ISTHMUS, "ExternalAuthorization", "ask", provider), policy])

    def read_statuses() -> tuple[int, int]:
        """The HTTP provider challenges the second request by its path, and the gRPC provider by its header."""
        return call(web, "http://pay.shop/")[0], call(web, "http://pay.shop/health", {"x-verdict": "challenge"})[0]

    http, grpc_port = Application("allowed"), allocate_port()
    http.health, grpc = 401, start_authorizer(grpc_port)
    web, helper = start_site(mesh, http.port if protocol == "http" else grpc_port, protocol)
    apply_provider(fail_open=True)
    eventually("the provider decides", read_statuses, (200, 401))
    grpc.stop(0)
    http.shutdown()
    http.server_close()
    eventually("failOpen without the provider", read_statuses, (200, 200))
    helper.process.stop()
    expect("failOpen without its proxy", read_statuses(), (200, 200))
    apply_provider(fail_open=False)
    eventually("without failOpen", read_statuses, (403, 403))


def check_collector(mesh: Mesh) -> None:
    collector = ZipkinCollector()
    toml = f'telemetry = {{ traces = "http://{HOST}:80/api/v2/spans", sampling = 100.0 }}'
    web, _ = start_site(mesh, collector.port, pay_toml=toml)
    sampled = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    eventually("spans arrive", lambda: call(web, "http://pay.shop/", sampled)[0] == 200 and bool(collector.spans))
    expect("traces", {span["traceId"] for span in collector.spans}, {"1" * 32})


def check_key_set(mesh: Mesh) -> None:
    web, _ = start_site(mesh, Application(json.dumps(key_set(0))).port)
    rules = {"jwtRules": [{"issuer": "login", "jwksUri": f"http://{HOST}/keys"}]}
    mesh.apply("eu", [build_object(SECURITY, "RequestAuthentication", "login", PAY | rules)])
    tokens = [sign_token({"iss": "login", "sub": "alice"}, signer, "ES256") for signer in (1, 0)]
    eventually(
        "statuses with a wrong and the right key",
        lambda: [call(web, "http://pay.shop/", {"authorization": f"Bearer {token}"})[0] for token in tokens],
        [401, 200],
    )
