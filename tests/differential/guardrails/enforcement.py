"""Guardrails and their exceptions, at the proxies of `eu`."""

import contextlib
import http.client
import json
import time
from pathlib import Path

from differential.checks import expect
from differential.edge.objects import NAMESPACE, Json, build_object
from differential.guardrails.shop import Shop, expect_text, fetch_status
from differential.mesh import SETUP_TIMEOUT_SECONDS, wait_until

SECURITY = "security.istio.io/v1"
ENFORCED, EXCEPTED = [403, 403, 403], [200, 200, 200]


def build_guardrails(*exceptions: Json) -> list[Json]:
    annotations = {"isthmus.dev/guardrail": "true", "isthmus.dev/guardrail-exceptions": json.dumps(exceptions)}
    deny = {"action": "DENY", "rules": [{"to": [{"operation": {"paths": ["/pay/debug"]}}]}]}
    guardrails = [
        build_object(SECURITY, "PeerAuthentication", "base", {"mtls": {"mode": "STRICT"}}),
        build_object(SECURITY, "AuthorizationPolicy", "base", deny),
        build_object("isthmus.dev/v1", "EgressPolicy", "base", {"default": "deny"}),
    ]
    for guardrail in guardrails:
        guardrail["metadata"] |= {"namespace": "isthmus-system", "annotations": annotations}
    return guardrails


def fetch_statuses(shop: Shop) -> list[int]:
    """Egress, and the denied path at a sidecar and through the ingress."""
    targets = [(shop.blog.outbound, shop.external_host), (shop.blog.outbound, "pay.shop"), (80, "shop.test")]
    return [fetch_status(port, host, "/pay/debug") for port, host in targets]


def check_loosening(shop: Shop) -> None:
    loosening = [
        build_object(SECURITY, "PeerAuthentication", "loose", {"mtls": {"mode": "PERMISSIVE"}}),
        build_object("isthmus.dev/v1", "EgressPolicy", "loose", {"default": "allow"}),
    ]
    mesh = shop.mesh
    mesh.apply("eu", loosening)
    unmarked = build_guardrails()
    mesh.apply("eu", unmarked)
    unmarked[0]["metadata"]["annotations"] = {}
    expect_text(mesh.apply("eu", unmarked), "no longer mark a guardrail")
    expect_text(mesh.apply("eu", build_guardrails()), "overrides EgressPolicy shop/loose")
    expect_text(mesh.apply("eu", loosening), "is overridden by the guardrail PeerAuthentication isthmus-system/base")
    wait_until("the guardrails are enforced", lambda: fetch_statuses(shop) == ENFORCED)
    why = mesh.cli("eu", "why", "eu", "pay.shop", "--caller", "none")
    expect_text(why, "refused: PeerAuthentication isthmus-system/base is STRICT")
    overrides = [row["overrides"] for row in shop.report("eu")["guardrails"]]
    expect("overridden objects", overrides, [[], ["EgressPolicy shop/loose"], ["PeerAuthentication shop/loose"]])


def check_older_proxy(shop: Shop, previous: Path) -> None:
    mesh = shop.mesh
    current, mesh.isthmus = mesh.isthmus, previous
    mesh.start_proxy("eu", "old", NAMESPACE)
    mesh.isthmus = current
    expect_text(mesh.apply("eu", build_guardrails()), "earlier releases: proxy/eu-old;")
    expect_text(shop.run_failing("eu", "doctor"), "lets namespaces override the guardrail")
    expect_text(" ".join(shop.report("eu")["not_enforced"]), "proxy/eu-old")


def grant_exception(shop: Shop, tunnel: http.client.HTTPConnection) -> int:
    """Opens `tunnel` during an exception, and returns its expiry. Tries longer ones if the machine is too slow."""
    for seconds in (4, 16, 64):
        expiry = int(time.time()) + seconds
        until = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(expiry))
        exception = {"name": "move", "namespace": NAMESPACE, "reason": "migration", "expiresAt": until}
        shop.mesh.apply("eu", build_guardrails(exception))
        while time.time() < expiry - 1:
            if fetch_statuses(shop) == EXCEPTED:
                with contextlib.suppress(OSError):
                    tunnel.connect()
                    return expiry
    raise AssertionError(f"the exception has no effect: {fetch_statuses(shop)}")


def check_expiry_without_registry(shop: Shop) -> None:
    tunnel = http.client.HTTPConnection("127.0.0.1", shop.blog.outbound, timeout=SETUP_TIMEOUT_SECONDS)
    tunnel.set_tunnel(shop.external_host)
    expiry = grant_exception(shop, tunnel)
    shop.mesh.regions["eu"].registry.process.kill()
    wait_until("the exception has ended", lambda: fetch_statuses(shop) == ENFORCED)
    late = time.time() - expiry
    expect("the exception lasted until its expiry", late >= 0, True)
    with contextlib.closing(tunnel), contextlib.suppress(ConnectionResetError):
        expect("the end of the idle tunnel", tunnel.sock.recv(1), b"")
    print(f"without the registry, the exception ended {late:.1f} s after its expiry")
