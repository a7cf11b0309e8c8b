"""Mutual TLS, its certificates, and the tokens of end users."""

from differential.checks import eventually
from differential.istio_tasks.client import Outcome, Request, expect_outcomes
from differential.istio_tasks.entrances import open_gateway_api_entrance, open_istio_entrance
from differential.istio_tasks.network import dial_from_outside
from differential.istio_tasks.objects import (
    LEDGER_SELECTOR,
    ROOT,
    SECURITY,
    build_object,
    match_operation,
    match_source,
    route_to,
)
from differential.istio_tasks.site import LEDGER, LEDGER_PORT, Site
from differential.mesh import HOST_ADDRESS, try_program

INVALID_TOKEN = {"authorization": "Bearer not.a.token"}
WITHOUT_SIDECAR = Request(f"http://{HOST_ADDRESS}:{LEDGER_PORT}", dial=dial_from_outside)


def set_mode(site: Site, path: str, mode: str, without_sidecar: Outcome, **spec: object) -> None:
    site.put(build_object(SECURITY, "PeerAuthentication", path, mtls={"mode": mode}, **spec))
    expect_outcomes(f"{path} is {mode}", (WITHOUT_SIDECAR, without_sidecar), (Request(LEDGER), "ledger"))


def run_handshake(site: Site, *options: object) -> str:
    options += "-servername", "outbound_.80_._.ledger.shop.svc.cluster.local"
    return try_program("openssl", "s_client", "-connect", f"127.0.0.1:{site.ledger.inbound}", *options).stdout


def check_authentication_policy(site: Site) -> None:
    identity = "URI=spiffe://eu/ns/shop/sa/web"
    eventually("the caller", lambda: identity in Request(LEDGER).fetch_forwarded_header("x-forwarded-client-cert"))
    set_mode(site, "default", "STRICT", 403)
    set_mode(site, "ledger", "DISABLE", "ledger", selector=LEDGER_SELECTOR)
    set_mode(site, "ledger", "STRICT", 403, selector=LEDGER_SELECTOR)
    ports = {LEDGER_PORT: {"mode": "DISABLE"}}
    set_mode(site, "ledger", "STRICT", "ledger", selector=LEDGER_SELECTOR, portLevelMtls=ports)
    for entrance in open_istio_entrance(site), open_gateway_api_entrance(site):
        tokens = [{}, site.issuer.build_header(), site.issuer.build_header(exp=1000), INVALID_TOKEN]
        anonymous, valid, expired, invalid = (entrance.build_request("/account", it) for it in tokens)
        site.put(entrance.attach("RequestAuthentication", jwtRules=[site.issuer.rule]))
        expect_outcomes("optional", (invalid, 401), (expired, 401), (anonymous, "ledger"), (valid, "ledger"))
        rule = match_source(notRequestPrincipals=["*"]) | match_operation(paths=["/account"])
        site.put(entrance.attach("AuthorizationPolicy", action="DENY", rules=[rule]))
        expect_outcomes("required", (anonymous, 403), (valid, "ledger"), (entrance.build_request(), "ledger"))


def check_mtls_migration(site: Site) -> None:
    for namespace in "shop", ROOT:
        expect_outcomes("no policy", (WITHOUT_SIDECAR, "ledger"))
        set_mode(site, f"{namespace}/default", "STRICT", 403)
        site.reset()


def check_claim_routing(site: Site) -> None:
    entrance = open_istio_entrance(
        site,
        {"match": [{"headers": {"@request.auth.claims.teams": {"exact": "audit"}}}]} | route_to("ledger", 80),
        {"match": [{"headers": {"@request.auth.claims.plan.tier": {"exact": "beta"}}}]} | route_to("catalog-new", 80),
    )
    site.put(entrance.attach("RequestAuthentication", jwtRules=[site.issuer.rule]))
    expect_outcomes(
        "routes by claim",
        (entrance.build_request(), 404),
        (entrance.build_request("/", INVALID_TOKEN), 401),
        (entrance.build_request("/", site.issuer.build_header(teams=["sales"])), 404),
        (entrance.build_request("/", site.issuer.build_header(teams=["sales", "audit"])), "ledger"),
        (entrance.build_request("/", site.issuer.build_header(plan={"tier": "beta"})), "new"),
    )


def check_claim_to_header(site: Site) -> None:
    rule = {**site.issuer.rule, "outputClaimToHeaders": [{"header": "x-plan", "claim": "plan"}]}
    site.put(build_object(SECURITY, "RequestAuthentication", "ledger", selector=LEDGER_SELECTOR, jwtRules=[rule]))
    request = Request(LEDGER, site.issuer.build_header(plan="gold"))
    eventually("the header", lambda: request.fetch_forwarded_header("x-plan"), "gold")
    expect_outcomes("an invalid token", (Request(LEDGER, INVALID_TOKEN), 401))


def check_plugged_in_ca(site: Site) -> None:
    """`eu` was created from the files of an intermediate CA."""
    set_mode(site, "default", "STRICT", 403)

    def is_verified() -> bool:
        output = run_handshake(site, "-CAfile", site.company_ca.root)
        return "BEGIN CERTIFICATE" in output and "Verification: OK" in output

    eventually("the sidecar's chain leads to the company's root", is_verified)


def check_minimum_tls_version(site: Site) -> None:
    def list_versions() -> list[str]:
        return [it for it in ("-tls1_2", "-tls1_3") if "BEGIN CERTIFICATE" in run_handshake(site, it)]

    eventually("the default versions", list_versions, ["-tls1_2", "-tls1_3"])
    minimum = build_object(SECURITY, "PeerAuthentication", f"{ROOT}/minimum")
    minimum["metadata"]["annotations"] = {"isthmus.dev/min-tls-version": "1.3"}
    site.put(minimum)
    eventually("the sidecar's versions", list_versions, ["-tls1_3"])
    expect_outcomes("a client in the mesh", (Request(LEDGER), "ledger"))
