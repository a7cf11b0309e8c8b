"""An egress guardrail also limits the authorization providers and JWT issuers that a namespace names."""

from differential.checks import expect
from differential.edge.checks.applications import DescribingServer
from differential.edge.objects import Json, build_object
from differential.guardrails.enforcement import SECURITY
from differential.guardrails.shop import Shop, expect_text, fetch_status
from differential.mesh import HOST_ADDRESS, wait_until


def build_policies(address: str) -> list[Json]:
    provider = {"address": address, "protocol": "HTTP", "failOpen": True, "timeout": "30s"}
    custom = {"action": "CUSTOM", "provider": {"name": "ask"}, "rules": [{"to": [{"operation": {"paths": ["/ask"]}}]}]}
    issuer = {"issuer": "login", "jwksUri": f"http://{address}/keys"}
    return [
        build_object("isthmus.dev/v1", "ExternalAuthorization", "ask", provider),
        build_object(SECURITY, "RequestAuthentication", "login", {"jwtRules": [issuer]}),
        build_object(SECURITY, "AuthorizationPolicy", "ask", custom),
    ]


def check_auth_services(shop: Shop) -> None:
    """Needs the guardrails in effect."""
    external, local = DescribingServer(HOST_ADDRESS), DescribingServer()
    output = shop.mesh.apply("eu", build_policies(f"{HOST_ADDRESS}:{external.port}"))
    for field in ("spec.address", "spec.jwtRules[0].jwksUri"):
        expect_text(output, f"{field}: is overridden by the guardrail")
    wait_until("the request is denied", lambda: fetch_status(shop.blog.outbound, "pay.shop", "/ask") == 403)
    shop.mesh.apply("eu", build_policies(f"127.0.0.1:{local.port}"))
    wait_until("the request is allowed", lambda: fetch_status(shop.blog.outbound, "pay.shop", "/ask") == 200)
    wait_until("the local server was asked", lambda: set(local.targets) == {"/ask", "/keys"})
    expect("requests to the external host", external.targets, [])
