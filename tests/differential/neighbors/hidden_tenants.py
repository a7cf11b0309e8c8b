"""Follows the guide that hides tenants from each other, and reads what each tenant can see."""

import re
import shutil
from functools import partial
from pathlib import Path

from differential.checks import call, eventually, expect
from differential.consul_api.lab import Application, Workload
from differential.mesh import Mesh, Process, Service, allocate_port, fetch_page
from differential.neighbors.workloads import NETWORKING, SECURITY

GUIDE = Path(__file__).parents[3] / "docs/guides/hide-tenants.md"
SERVICES = {
    "mail.shared": "platform",
    "reports.shared": "platform",
    "payroll.backoffice": "platform",
    "anvils.desert": "acme",
    "lasers.volcano": "globex",
}
VISIBLE = {"acme": {"anvils.desert", "mail.shared", "reports.shared"}, "globex": {"lasers.volcano", "mail.shared"}}
HIDDEN_WORDS = {
    "acme": "globex|lasers|volcano|payroll|backoffice",
    "globex": r"\bacme\b|anvils|desert|payroll|backoffice|reports[.-]shared|platform-reports",
}


def start_workload(mesh: Mesh, service: str) -> Workload:
    name, namespace = service.split(".")
    app, port = Application(service), allocate_port()
    toml = f"consul.listen = '127.0.0.1:{port}'\noutbound.everything = true\noutbound.outside = false"
    proxy = mesh.start_proxy(
        SERVICES[service], name, namespace, services=[Service(name, 80, app.port)], extra_toml=toml
    )
    return Workload(proxy, port, app)


def look_up(client: Workload, service: str, region: str) -> list[str]:
    """Asks for a service in every way, and returns the responses without the names that were asked for."""
    name, namespace = service.split(".")
    route = f"/v1/health/service/{service}"
    pages = [fetch_page(client.port, route + query) for query in ("", f"?dc={region}", f"?peer={region}")]
    pages += [fetch_page(client.proxy.admin, f"/why?to={service}"), call(client.proxy, f"http://{service}")]
    hosts = [f"{service}.svc.clusterset.local", f"{service}.svc.{region}.region.isthmus"]
    questions = [*hosts, f"{name}.service.{namespace}.ns.{region}.dc.consul", "SRV"]
    records = re.findall(r"status: (\w+).*?(ANSWER: \d+)", client.dig("+timeout=60", *questions), re.S)
    expect("DNS responses", len(records), 3)
    return [re.sub(rf"\b({name}|{namespace}|{region})\b", "_", str(it)) for it in [*pages, *records]]


def is_found(client: Workload, service: str) -> bool:
    """Whether every lookup that names the service's region succeeds."""
    responses = look_up(client, service, SERVICES[service])[1:]
    return all(re.match(r"\(200, '(?!\[\])|\('NOERROR', 'ANSWER: [1-9]", it) for it in responses)


def is_hidden(client: Workload, service: str) -> bool:
    region = SERVICES[service]
    unknown = look_up(client, "unheard.unnamed", region if region == "platform" else "atlantis")
    return look_up(client, service, region) == unknown


def read_saved_view(client: Workload) -> str:
    """Unlike the page `/view`, the file has the whole text of rules."""
    return (client.proxy.config.with_suffix("") / "view").read_text(errors="replace")


def read_listings(mesh: Mesh, tenant: str, client: Workload) -> dict[str, str]:
    index = fetch_page(client.proxy.admin, "/")[1].replace("pay.shop", "mail.shared")
    pages = [(client.proxy.admin, path) for path in re.findall(r"^/\S+", index, re.M)]
    assert (client.proxy.admin, "/view") in pages, index
    region = mesh.regions[tenant]
    pages += [(it.admin, path) for it in (region.registry, region.gateway) for path in ("/view", "/metrics")]
    for route in ("catalog/services", "catalog/nodes", "health/state/any", "health/service/mail.shared", "agent/self"):
        pages += [(client.port, f"/v1/{route}?ns=*&dc={datacenter}") for datacenter in (tenant, "platform")]
    eventually("the imports are saved", lambda: "mail" in read_saved_view(client))
    listings = {"the saved view": read_saved_view(client)}
    for port, path in pages:
        status, listings[f":{port}{path}"] = fetch_page(port, path)
        assert status == 200 or path == "/ready", f"{path} returned {status}"
    for command in ("services", "peer list", "get", "events", "top --edges", "what-if down --region platform"):
        listings[command] = str(mesh.query(tenant, *command.split()))
    return listings


def expect_no_hidden_words(tenant: str, source: str, text: str) -> None:
    expect(f"hidden names in {source} of {tenant}", set(re.findall(HIDDEN_WORDS[tenant], text)), set())


def check_failed_requests(mesh: Mesh, clients: dict[str, Workload], mail: Workload) -> None:
    """A dashboard also lists the failures that a peer's proxies saw."""
    mail.app.health = 500
    log, port = mesh.directory / "dashboard.log", allocate_port()
    command = ["dashboard", "--timeout=60s", "--no-browser", f"--port={port}"]
    with Process(log, mesh.isthmus, *command, env=mesh.cli_environment("globex")) as dashboard:
        dashboard.wait_ready(lambda: re.search(rf":{port}/\S+\s", log.read_text()))
        base = re.findall(rf":{port}(/\S+)", log.read_text())[0]

        def shows_own_failure() -> bool:
            for tenant, client in clients.items():
                call(client.proxy, "http://mail.shared/health", {"x-request-id": f"{tenant}-1"})
            page = fetch_page(port, f"{base}service/mail.shared")[1]
            expect_no_hidden_words("globex", "the dashboard", page)
            # Only the server's proxy reports a caller by its SPIFFE ID, and it saw acme's request first.
            return "spiffe://globex/" in page

        eventually("the dashboard shows what platform saw", shows_own_failure)
    eventually("a known ID shows its request", lambda: "anvils" in str(mesh.query("globex", "trace", "acme-1")))


def check_what_still_shows(mesh: Mesh, client: Workload) -> None:
    mesh.cli("platform", "tenants", "set", "finance", "--namespaces", "backoffice")
    mesh.cli("platform", "revoke", "workload", "platform-payroll")
    route = {"route": [{"destination": {"host": "mail"}}]}
    spec = {"hosts": ["mail"], "http": [{"match": [{"headers": {"customer": {"exact": "acme"}}}], **route}, route]}
    metadata = {"name": "mail", "namespace": "shared"}
    mesh.apply("platform", [{"apiVersion": NETWORKING, "kind": "VirtualService", "metadata": metadata, "spec": spec}])

    def find_names() -> set[str]:
        return set(re.findall(HIDDEN_WORDS["globex"], read_saved_view(client)))

    eventually("names in a Tenant, a revocation and a rule", find_names, {"backoffice", "payroll", "acme"})


def check_guide(mesh: Mesh) -> None:
    connect, share, stop_sharing = re.findall(r"^```sh\n(.*?)^```$", GUIDE.read_text(), re.M | re.S)
    for name in ("platform", *VISIBLE):
        region = mesh.start_region(name)
        shutil.copytree(mesh.directory / f"{name}-registry/operator", mesh.directory / name)
        (mesh.directory / name / "registry").write_text(f"127.0.0.1:{region.api}\n")
    workloads = {service: start_workload(mesh, service) for service in SERVICES}
    clients = {"acme": workloads["anvils.desert"], "globex": workloads["lasers.volcano"]}
    mesh.run_script(connect)
    # Neither a tenant's careless export nor a policy that names the tenants may reveal one.
    mesh.export("acme", "anvils.desert")
    rule = {"from": [{"source": {"principals": ["acme/ns/desert/sa/anvils", "globex/ns/volcano/sa/lasers"]}}]}
    policy = {"metadata": {"name": "tenants", "namespace": "shared"}, "spec": {"rules": [rule]}}
    mesh.apply("platform", [{"apiVersion": SECURITY, "kind": "AuthorizationPolicy", **policy}])
    mesh.run_script(share)

    for tenant, client in clients.items():
        for service in VISIBLE[tenant]:
            eventually(f"{tenant} finds {service}", partial(is_found, client, service))
    for tenant, client in clients.items():
        expect("datacenters", set(client.get("catalog/datacenters")), {tenant, "platform"})
        imports = {it for it in VISIBLE[tenant] if SERVICES[it] == "platform"}
        expect("imports", set(client.get("catalog/services?ns=*&dc=platform")), imports)
        for source, text in read_listings(mesh, tenant, client).items():
            expect_no_hidden_words(tenant, source, text)
    assert "anvils" not in mesh.cli("platform", "services")
    check_failed_requests(mesh, clients, workloads["mail.shared"])
    check_what_still_shows(mesh, clients["globex"])

    # These come last, because the names that a client asks for can appear in its own statistics.
    for tenant, client in clients.items():
        for service in SERVICES.keys() - VISIBLE[tenant]:
            assert is_hidden(client, service), f"{tenant} sees {service}: {look_up(client, service, SERVICES[service])}"
    mesh.run_script(stop_sharing)
    eventually("the former export is hidden", partial(is_hidden, clients["acme"], "reports.shared"))
