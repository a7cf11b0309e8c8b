"""Tests that files govern all regions without a gap, and that risky changes are stopped."""

import argparse
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.checks import Groups, add_check_arguments, eventually, expect, run_checks
from differential.edge.objects import build_gateway
from differential.gitops.site import (
    Object,
    Site,
    build_object,
    build_policy,
    deny_paths,
    steady_traffic,
    to_yaml,
    wait_for_status,
)
from differential.mesh import Service, allocate_port, require_tools, run_program, try_program

ROOT = Path(__file__).parents[3]
NETWORKING = "networking.istio.io/v1"


def render_chart(release: str, callers: str) -> str:
    values = f"app=pay,callers={{{callers}}},deniedPaths={{/admin}}"
    return run_program("helm", "template", release, ROOT / "deploy/gitops/access-chart", "-n", "shop", "--set", values)


def check_three_regions(site: Site) -> None:
    """The second version renames both policies and drops a caller."""
    callers = {region: site.start(region, "web", "cart") for region in ("eu", "ap", "us")}
    first, second = render_chart("one", "shop/web,shop/cart"), render_chart("two", "shop/web")
    also, registry = site.also("ap", "us"), site.regions["ap"].registry

    def expect_release(release: str, *regions: str) -> None:
        for region in regions:
            names = site.list_names(region=region) - {"other"}
            expect(region, names, {f"{release}-callers", f"{release}-denied-paths"})
            wait_for_status(callers[region][1], "/", 200 if release == "one" else 403)

    def apply_without_ap() -> None:
        registry.process.stop()
        assert "applied in eu, us" in site.sync(5, "shop", second, *also)
        site.restart(registry)
        eventually("ap is back", lambda: "one-callers" in site.list_names(region="ap"))
        expect_release("two", "eu", "us")

    other = to_yaml(deny_paths("other", "/other"))
    site.cli("us", "apply", "-f", "-", "--applyset", "other", stdin=other)
    assert "belongs to apply set other" in site.sync(4, "shop", f"{first}\n---\n{other}", *also)
    expect("after the last region refused", site.list_names(), set())
    site.sync(0, "shop", first, *also)
    statuses = {"/": 200, "/admin": 403}
    with steady_traffic({(web, path): status for web, _ in callers.values() for path, status in statuses.items()}):
        apply_without_ap()
        site.run(0, "rollback", "--applyset", "shop", *also)
        expect_release("one", *callers)
        apply_without_ap()
        site.sync(1, "shop", second, "--exit-code", *also, command="diff")
        site.sync(0, "shop", second, *also)
        site.sync(0, "shop", second, "--exit-code", *also, command="diff")
        expect_release("two", *callers)
        revision = site.run(0, "rollback", "--applyset", "shop", *also).split("--revision ")[1].split()[0]
        site.run(0, "rollback", "--applyset", "shop", "--revision", revision, *also)
        expect_release("one", *callers)
    assert "other" in site.list_names(region="us")


def check_pull_request(site: Site) -> None:
    (web,) = site.start("eu", "web")
    script = "#" + (ROOT / "docs/guides/gitops.md").read_text().split("# check.sh")[1].split("```")[0]
    environment = site.script_environment()
    (site.directory / "mesh").mkdir()
    # It forgets the caller that sends requests, so only --check protects that one.
    tests = [{"caller": "shop/cart", "request": "GET /", "expect": "allow"}]
    access = {"policies": ["mesh"], "workload": {"namespace": "shop", "port": 80}, "tests": tests}
    (site.directory / "access-test.yaml").write_text(json.dumps(access))

    def review(text: str, *objects: Object) -> object:
        (site.directory / "mesh/all.yaml").write_text(to_yaml(*objects))
        done = try_program("sh", "-c", script, cwd=site.directory, env=environment)
        return done.returncode if text in done.stdout + done.stderr else done

    def route(**destination: str) -> Object:
        http = [{"route": [{"destination": {"host": "pay"} | destination}]}]
        return build_object(NETWORKING, "VirtualService", "pay", {"hosts": ["pay"], "http": http})

    subsets = [{"name": it, "labels": {"version": it}} for it in ("v1", "v2")]
    rule = build_object(NETWORKING, "DestinationRule", "pay", {"host": "pay", "subsets": subsets})
    allow = build_policy("allow", "ALLOW", {"from": [{"source": {"namespaces": ["shop"]}}]})
    deny = build_policy("deny", "DENY", {"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]})
    good = [allow, rule, route(subset="v1")]
    expect("harmless files", review("created", *good), 0)
    site.sync(0, "shop", to_yaml(*good))
    with steady_traffic({(web, "/"): 200}):
        eventually("a DENY", lambda: review("shop/web → pay.shop", *good, deny), 4)
        for text, objects in [
            ("which no DestinationRule defines", [allow, rule, route(subset="v3")]),
            ("which no DestinationRule defines", [allow, route(subset="v1")]),
            ("which has no endpoints", [allow, rule, route(subset="v2")]),
            ("which is not registered", [allow, rule, route(host="gone")]),
            ("last ALLOW", [deny_paths("admin", "/admin"), *good[1:]]),
        ]:
            expect(text, review(text, *objects), 4)
        site.run(4, "apply", "-f", "-", "--check", stdin=to_yaml(deny))
        expect("policies", site.list_names(), {"allow"})
    assert "warning: shop/web → pay.shop" in site.run(0, "apply", "-f", "-", stdin=to_yaml(deny))
    site.run(0, "rollback", "ap", "shop/deny")
    expect("after rolling back a creation", site.list_names(), {"allow"})


def expect_risk(site: Site, text: str, *objects: Object) -> None:
    eventually(text, lambda: text in site.sync(0, "shop", to_yaml(*objects), command="diff"))
    assert text in site.sync(4, "shop", to_yaml(*objects), "--check")


def check_path_risks(site: Site) -> None:
    (web,) = site.start("eu", "web")
    site.sync(0, "shop", to_yaml(deny_paths("deny", "/a", "/b")))
    with steady_traffic({(web, "/"): 200}):
        expect_risk(site, "depends on the path", deny_paths("deny", "/a", "/"))
        writes = build_policy("writes", "ALLOW", {"to": [{"operation": {"methods": ["POST"]}}]})
        expect_risk(site, "depends on the method", writes)
        site.sync(0, "shop", to_yaml(deny_paths("renamed", "/a")), "--check")


def check_unrecorded_callers(site: Site) -> None:
    site.start_region("eu")
    site.start_proxy("eu", "db", "shop", services=[Service("db", 5432, allocate_port(), "tcp")])
    site.apply("eu", [build_gateway({"name": "http", "port": allocate_port(), "protocol": "HTTP"})])
    site.start_ingress("eu", "public", "shop", 'ingress = { gateway = "public", bind = "127.0.0.1" }')
    for text in ("the clients of port 5432", "the ingress shop/public-isthmus may deny"):
        expect_risk(site, text, deny_paths("deny", "/a"))
    site.sync(0, "shop", to_yaml(deny_paths("deny", "/a")))
    site.sync(0, "shop", to_yaml(deny_paths("renamed", "/a")), "--check")


def check_fallback_risks(site: Site) -> None:
    (web,) = site.start("eu", "web")
    subsets = [{"name": it, "labels": {"version": it}} for it in ("v1", "v2")]
    http = [{"route": [{"destination": {"host": "pay", "subset": "v2"}}]}]
    route = build_object(NETWORKING, "VirtualService", "pay", {"hosts": ["pay"], "http": http})
    rules = [route, build_object(NETWORKING, "DestinationRule", "pay", {"host": "pay", "subsets": subsets})]

    def fall_back(*targets: Object) -> Object:
        return build_object("isthmus.dev/v1", "FailoverPolicy", "pay", {"service": "pay", "fallback": targets})

    site.sync(0, "shop", to_yaml(*rules, fall_back({"subset": "v1"})))
    with steady_traffic({(web, "/"): 200}):
        for objects in (rules, [*rules, fall_back({"service": "gone"})]):
            expect_risk(site, "subset v2 of pay.shop is left without", *objects)
        site.sync(0, "shop", to_yaml(*rules, fall_back({"service": "gone"}, {"subset": "v1"})), "--check")


def check_egress_risks(site: Site) -> None:
    site.start("eu")
    ports = [{"number": 443, "name": "tls", "protocol": "TLS"}]
    entry = build_object(NETWORKING, "ServiceEntry", "bank", {"hosts": ["api.bank.example"], "ports": ports})

    def allow(host: str, **spec: str) -> Object:
        return build_object("isthmus.dev/v1", "EgressPolicy", "out", {"default": "deny", "allow": [host], **spec})

    host = "api.maps.example"
    site.sync(0, "shop", to_yaml(entry, allow(host)))
    expect_risk(site, f"denies {host}", entry, allow(f"{host}:443"))
    expect_risk(site, "denies api.bank.example:443", allow(host))
    expect_risk(site, "gone.shop has no ready endpoint", entry, allow(host, gateway="gone.shop"))
    site.sync(0, "shop", to_yaml(entry, allow("*.maps.example")), "--check")
    site.sync(0, "shop", to_yaml(entry), "--check")
    expect_risk(site, "denies unlisted hosts", entry, allow(host))


def check_membership(site: Site) -> None:
    site.start_region("eu")
    kept, edited = deny_paths("kept", "/a"), deny_paths("edited", "/a")
    tenant = build_object("isthmus.dev/v1", "Tenant", "acme", {"namespaces": ["acme"]}, "")
    export = build_object("multicluster.x-k8s.io/v1alpha1", "ServiceExport", "pay", {})
    site.apply("eu", [kept, tenant, export])
    assert "adopts" in site.sync(0, "shop", to_yaml(kept, edited, tenant, export))
    site.sync(2, "shop", "")
    site.sync(4, "shop", to_yaml(build_object("apps/v1", "Deployment", "pay", {})))
    site.apply("eu", [deny_paths("edited", "/b")])
    site.sync(0, "shop", to_yaml(kept))
    kinds = ("ap", "tenant", "serviceexport")
    expect("pruned", [site.list_names(it) for it in kinds], [{"kept"}, set(), set()])
    site.run(0, "delete", "ap", "shop/kept")
    site.sync(4, "other", to_yaml(kept))
    site.sync(0, "shop", to_yaml(kept), command="diff")
    site.sync(1, "shop", to_yaml(kept), "--exit-code", command="diff")
    site.sync(0, "shop", to_yaml(kept))
    site.run(0, "rollback", "--applyset", "shop")
    expect("restored", [site.list_names(it) for it in kinds], [{"kept", "edited"}, {"acme"}, {"pay"}])
    site.run(3, "rollback", "--applyset", "unknown")
    assert "ApplySet" not in site.run(0, "get")


def check_concurrent_runs(site: Site) -> None:
    site.start_region("eu")

    def add(name: str) -> bool:
        done = site.try_cli("eu", "apply", "-f", "-", "--applyset", "shop", input=to_yaml(deny_paths(name, "/a")))
        assert not done.returncode or "concurrently" in done.stderr, done
        return not done.returncode

    with ThreadPoolExecutor(6) as pool:
        added = {name for name, is_added in zip("abcdef", pool.map(add, "abcdef"), strict=True) if is_added}
    assert added
    expect("stored", site.list_names(), added)
    site.run(0, "delete", "--applyset", "shop")
    expect("objects that the set lost", site.list_names(), set())


def check_tenants(site: Site) -> None:
    site.start_region("eu")
    for name in ("shop", "bank"):
        site.apply("eu", [build_object("isthmus.dev/v1", "Tenant", name, {"namespaces": [name]}, "")])
        directory = str(site.directory / name)
        site.run(0, "operators", "add", name, "--role", "operate", "--tenant", name, "--to", directory)
        site.sync(0, "rules", to_yaml(deny_paths(name, "/a", namespace=name)), "--credentials", directory)
    as_shop, renamed = f"--credentials={site.directory / 'shop'}", to_yaml(deny_paths("renamed", "/a"))
    site.sync(0, "rules", renamed, as_shop)
    site.sync(4, "bank/rules", renamed, as_shop)
    site.sync(4, "rules", to_yaml(deny_paths("bank", "/b", namespace="bank")), as_shop)
    site.sync(0, "shop/rules", renamed, "--exit-code", command="diff")
    expect("pruned", site.list_names(), {"renamed", "bank"})
    site.run(0, "rollback", "--applyset", "rules", as_shop)
    expect("restored", site.list_names(), {"shop", "bank"})


def check_opentofu(site: Site) -> None:
    require_tools("tofu")
    (web,) = site.start("eu", "web")
    module = shutil.copytree(ROOT / "deploy/gitops/terraform", site.directory / "module")
    # The provider's conda package installs it under Terraform's name.
    (installed,) = Path(shutil.which("tofu") or "").resolve().parents[1].glob("plugins/*/hashicorp/external")
    provider = {"external": {"source": "/".join(installed.parts[-3:])}}
    (module / "override.tf.json").write_text(json.dumps({"terraform": {"required_providers": provider}}))
    environment = site.script_environment() | {"TF_VAR_name": "shop"}

    def tofu(code: int, *args: str) -> None:
        done = try_program("tofu", *args, "-no-color", cwd=module, env=environment)
        expect(f"tofu {args[0]}\n{done.stdout}{done.stderr}", done.returncode, code)

    def apply(name: str, *paths: str) -> None:
        environment["TF_VAR_manifest"] = to_yaml(deny_paths(name, *paths))
        tofu(0, "apply", "-auto-approve")
        expect("policies", site.list_names(), {name})
        wait_for_status(web, paths[-1], 403)

    tofu(0, "init", f"-plugin-dir={installed.parents[2]}")
    apply("deny", "/admin")
    with steady_traffic({(web, "/"): 200, (web, "/admin"): 403}):
        apply("deny", "/admin", "/debug")
    tofu(0, "plan", "-detailed-exitcode")
    site.run(0, "delete", "ap", "shop/deny")
    tofu(2, "plan", "-detailed-exitcode")
    apply("deny", "/admin", "/debug")
    tofu(0, "plan", "-detailed-exitcode")
    tofu(0, "destroy", "-auto-approve")
    expect("after destroy", site.list_names(), set())


GROUPS: Groups[Site] = {
    "default": {
        "three-regions": check_three_regions,
        "pull-request": check_pull_request,
        "path-risks": check_path_risks,
        "unrecorded-callers": check_unrecorded_callers,
        "fallback-risks": check_fallback_risks,
        "egress-risks": check_egress_risks,
        "opentofu": check_opentofu,
        "membership": check_membership,
        "concurrent-runs": check_concurrent_runs,
        "tenants": check_tenants,
    },
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_checks(args, GROUPS, Site)
