"""External authorization over HTTP."""

from differential.checks import expect
from differential.edge.checks.applications import SESSION_COOKIES
from differential.edge.checks.site import VERSIONS, Site
from differential.edge.lab import BLOG, WIKI
from differential.edge.objects import build_gateway_policy, build_object, build_route, build_rule


def check_authorizer_cookies(site: Site) -> None:
    cases = {
        "default": ({}, SESSION_COOKIES),
        "listed": ({"allowedResponseHeaders": ["x-user", "set-cookie"]}, SESSION_COOKIES),
        "unlisted": ({"allowedResponseHeaders": ["x-user"]}, None),
    }
    for name, (http, cookies) in cases.items():
        authorization = {"protocol": "HTTP", "backendRef": {"name": "login", "port": 80}, "http": http}
        rule = build_rule(f"/{name}", "pay", {"type": "ExternalAuth", "externalAuth": authorization})
        site.lab.apply("eu", [build_route("session", ["wiki"], rule)])
        site.wait_for_status(200, f"https://{WIKI}/{name}")
        for option in VERSIONS:
            response = site.curl(f"https://{WIKI}/{name}", option)
            expect(f"{response.command}: cookies", response.headers.get("set-cookie"), cookies)
            response.expect_received_headers({"x-user": "member", "set-cookie": None})


def check_large_denial(site: Site) -> None:
    provider = {"address": f"127.0.0.1:{site.login_port}", "protocol": "HTTP", "failOpen": True, "timeout": "20s"}
    rules = [{"to": [{"operation": {"ports": ["80"], "paths": ["/deny/*"]}}]}]
    policy = build_gateway_policy("AuthorizationPolicy", action="CUSTOM", provider={"name": "login"}, rules=rules)
    site.lab.apply("eu", [build_object("isthmus.dev/v1", "ExternalAuthorization", "login", provider), policy])
    site.wait_for_status(401, f"http://{BLOG}/deny/10")
    for sent, received in {2_000_000: 0, 500_000: 500_000}.items():
        response = site.curl(f"http://{BLOG}/deny/{sent}").expect_status(401)
        expect(f"{response.command}: bytes of the provider's page", response.body.count("#"), received)
