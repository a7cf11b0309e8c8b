"""A tenant's access ends with the tenant, and its data can be kept from unauthenticated readers."""

import json
import re
from functools import partial

from differential.checks import call, eventually, expect, expect_refusal, list_findings
from differential.edge.objects import build_object
from differential.mesh import Mesh, Service, fetch_page
from differential.neighbors.workloads import SECURITY


def check_reused_name(mesh: Mesh) -> None:
    def add_operator(name: str) -> None:
        mesh.cli(
            "eu", "operators", "add", name, "--role", "operate", "--tenant", "acme", "--to", f"{mesh.directory}/{name}"
        )

    def allow_all(name: str) -> str:
        policy = json.dumps(build_object(SECURITY, "AuthorizationPolicy", "all", {"rules": [{}]}))
        return mesh.cli("eu", "--credentials", f"{mesh.directory}/{name}", "apply", "-f", "-", stdin=policy)

    mesh.start_region("eu")
    mesh.cli("eu", "tenants", "set", "acme", "--namespaces", "blog")
    # Certificates count in seconds. Without pauses, some rounds fall within one.
    for number in range(8):
        old, new = f"old-{number}", f"new-{number}"
        add_operator(old)
        mesh.cli("eu", "tenants", "remove", "acme")
        mesh.cli("eu", "tenants", "set", "acme", "--namespaces", "shop")
        add_operator(new)
        allow_all(new)
        expect_refusal(partial(allow_all, old), "created again")
    mesh.cli("eu", "tenants", "set", "acme", "--namespaces", "shop,cart")
    allow_all(new)


def check_retired_home(mesh: Mesh) -> None:
    """Follows docs/guides/retire-a-region.md."""

    def list_homes(region: str) -> list[str]:
        return [row["tenant"]["region"] for row in mesh.query(region, "tenants")["tenants"]]

    def is_limited() -> bool:
        return {call(client, "http://pay.shop/healthz")[0] for _ in range(10)} == {200, 429}

    eu, us, _ = (mesh.start_region(name) for name in ("eu", "us", "ap"))
    for pair in [("eu", "us"), ("eu", "ap"), ("us", "ap")]:
        mesh.peer(*pair)
    mesh.cli("us", "tenants", "set", "acme", "--namespaces", "blog", "--requests-per-second", "1")
    mesh.start_proxy("eu", "pay", "shop", services=[Service("pay", 80, eu.registry.admin)])
    client = mesh.start_proxy("eu", "web", "blog")
    mesh.cli("eu", "export", "pay.shop", "--to", "us")
    mesh.cli("eu", "peer", "same-mesh", "us")
    spare_token = mesh.cli("eu", "peer", "token", "--for", "us").strip()
    eventually("the quota applies", is_limited)
    eventually("homes in ap", partial(list_homes, "ap"), ["us"])

    mesh.cli("eu", "peer", "remove", "us")
    mesh.cli("us", "peer", "remove", "eu")
    eventually("the quota still applies", is_limited)
    expect_refusal(lambda: mesh.cli("us", "peer", "join", spare_token), "token")
    mesh.kill(us.registry)
    expect("leftovers", len(list_findings(mesh, "peer-leftover")), 3)

    # `ap` rejects the new home's tenant until it too has removed `us`.
    mesh.cli("eu", "apply", "-f", "-", stdin=mesh.cli("eu", "get", "tenant", "acme", "-o", "yaml"))
    mesh.cli("eu", "unexport", "pay.shop", "--from", "us")
    mesh.cli("eu", "peer", "same-mesh", "us", "--off")
    eventually("leftovers", lambda: list_findings(mesh, "peer-leftover"), [])
    mesh.cli("ap", "peer", "remove", "us")
    eventually("homes in ap", partial(list_homes, "ap"), ["eu"])
    eventually("the quota applies in its new home", is_limited)


def check_http_catalog(mesh: Mesh, is_open: bool) -> None:
    port = mesh.start_region(
        "eu", registry_toml="" if is_open else "listen.http_catalog = false", http_host="0.0.0.0"
    ).registry.admin
    expect("findings without tenants", list_findings(mesh, "catalog-public"), [])
    mesh.cli("eu", "tenants", "set", "acme", "--namespaces", "shop")
    findings = list_findings(mesh, "catalog-public")
    expect("findings that name the setting", ["listen.http_catalog" in it for it in findings], [True] * is_open)
    expect("/v1/tenants shows the tenant", "acme" in fetch_page(port, "/v1/tenants")[1], is_open)
    # The index lists all pages, so a new one is tested too.
    for path in re.findall(r"^/\S+", re.sub("[{}<>]", "", fetch_page(port, "/")[1]), re.MULTILINE):
        status = fetch_page(port, path)[0]
        if path in ("/healthz", "/readyz", "/metrics"):
            expect(path, status, 200)
        else:
            expect(f"{path} is refused", status == 403, not is_open)
