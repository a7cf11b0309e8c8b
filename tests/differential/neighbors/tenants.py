"""A tenant's access ends with the tenant, and its data can be kept from unauthenticated readers."""

import json
import re
from functools import partial

from differential.checks import expect, expect_refusal, list_findings
from differential.edge.objects import build_object
from differential.mesh import Mesh, fetch_page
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
