"""Checks bundle endpoints in both directions, and what a foreign trust domain may call."""

import json
import select
from collections.abc import Iterator
from pathlib import Path

from spiffe import WorkloadApiClient

from differential.edge.certificates import Authority
from differential.edge.objects import Json
from differential.mesh import SETUP_TIMEOUT_SECONDS, SetupError, allocate_port, wait_until
from differential.spiffe_clients.site import Result, Site, request_caller

DOMAIN = "partner.example"
SERVER_ID = f"spiffe://{DOMAIN}/server"
BATCH_ID = f"spiffe://{DOMAIN}/jobs/batch"


class Partner:
    """A trust domain with go-spiffe's bundle endpoint."""

    def __init__(self, site: Site) -> None:
        self._mesh, self._port = site, allocate_port()
        self.roots = site.directory / "partner.pem"
        self.authority = Authority(self.roots)
        # As many roots as nine SPIRE servers publish. The one in use comes last.
        others = [Authority(site.directory / f"partner-{number}.pem").file for number in range(17)]
        self.roots.write_text("".join(file.read_text() for file in [*others, self.roots]))
        self.server = site.start_go("serve", SERVER_ID, f"127.0.0.1:{self._port}", self.roots, self.issue(SERVER_ID))
        assert self.server.stdout
        self.server.stdout.readline()

    def issue(self, spiffe_id: str) -> Path:
        directory = self._mesh.directory / "partner" / Path(spiffe_id).name
        return self.authority.issue(directory, spiffe_id, "localhost").bundle

    def add(self, *options: str, server: str = SERVER_ID, name: str = DOMAIN) -> str:
        """Returns the error, if any. Without `server`, uses the profile https_web."""
        profile = ["--profile=https_spiffe", f"--endpoint-id={server}"] if server else ["--profile=https_web"]
        try:
            self._mesh.cli(
                "eu", "trust-domains", "add", name, f"--url=https://localhost:{self._port}", *profile, *options
            )
        except SetupError as error:
            return str(error).partition("\n")[2]
        return ""


def check_endpoints(site: Site, partner: Partner) -> Iterator[Result]:
    registry = "spiffe://eu/ns/isthmus-system/sa/registry"
    roots, _ = site.start_go("fetch", registry, f"https://127.0.0.1:{site.bundle_port}", site.roots).communicate()
    yield "go-spiffe reads our bundle endpoint", roots == site.roots.read_text(), True
    other = site.directory / "unfederated"
    site.start_proxy("eu", other.name, "shop", extra_toml=f'spiffe.directory = "{other}"')
    bundle, ca_file = f"--bundle={partner.roots}", f"--ca-file={partner.roots}"
    for name, error, part in [
        ("no first bundle", partner.add(), "--bundle"),
        ("a wrong first bundle", partner.add(f"--bundle={site.roots}"), "not signed"),
        ("a wrong endpoint ID", partner.add(bundle, server=BATCH_ID), f"not {BATCH_ID}"),
        ("an unknown web CA", partner.add(server=""), "UnknownIssuer"),
        ("our own name", partner.add(ca_file, server="", name="eu"), "region eu"),
    ]:
        yield f"{name} is an error", part in error or error, True
    yield "we read go-spiffe's endpoint by https_web", partner.add(ca_file, server=""), ""
    yield "we read go-spiffe's endpoint by https_spiffe", partner.add(bundle), ""
    wait_until("the files have the foreign bundle", lambda: DOMAIN in (site.files / "bundle_map.json").read_text())
    with WorkloadApiClient() as client:
        bundles = client.fetch_x509_context().x509_bundle_set.bundles
    yield "the application gets it", {bundle.trust_domain.name for bundle in bundles}, {"eu", DOMAIN}
    yield "one that did not ask gets it", DOMAIN in (other / "bundle_map.json").read_text(), False


def report_access(site: Site) -> Json:
    services: list[Json] = json.loads(site.cli("eu", "access", "report", "--output=json"))["services"]
    return next(service for service in services if service["name"] == "pay.shop")


def check_access(site: Site, partner: Partner) -> Iterator[Result]:
    batch, namesake = partner.issue(BATCH_ID), partner.issue(f"spiffe://{DOMAIN}/ns/shop/sa/web")
    yield "a foreign client may call nothing by default", request_caller(site.connect(batch)), "refused"
    partner.add("--may-call=pay.shop")
    yield site.wait_for_response("it may call a listed service", batch, BATCH_ID)
    allowed = [row["who"] for row in report_access(site)["callers"]]
    yield "the access report says so", f"everybody of the trust domain {DOMAIN}" in allowed, True
    sources = [{"namespaces": ["shop"]}, {"principals": ["cluster.local/*", f"{DOMAIN}/jobs/batch"]}]
    policy = {
        "apiVersion": "security.istio.io/v1",
        "kind": "AuthorizationPolicy",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"rules": [{"from": [{"source": source} for source in sources]}]},
    }
    site.apply("eu", [policy])
    yield site.wait_for_response("its path matches no namespace", namesake, "403")
    node = partner.issue(f"spiffe://{DOMAIN}/ns/isthmus-system/sa/registry")
    yield "the registry serves it", site.is_served_by_registry(node, node), False
    wait_until("the report counts its requests", lambda: f"spiffe://{DOMAIN}" in str(report_access(site)["called"]))
    report = report_access(site)
    yield "the report lists it beside a policy", report["foreign_trust_domains"], [DOMAIN]
    yield "its principal counts as unused", f"{DOMAIN}/jobs/batch" in report["callers"][0]["never_called"], False
    connection = site.connect(batch)
    yield "a policy names it", request_caller(connection), BATCH_ID
    site.cli("eu", "trust-domains", "remove", DOMAIN)
    select.select([connection.sock], [], [], SETUP_TIMEOUT_SECONDS)
    yield "removal closes its connection", request_caller(connection), "refused"
    yield "and refuses new ones", request_caller(site.connect(batch)), "refused"


def check_polling(site: Site, partner: Partner) -> Iterator[Result]:
    partner.add(f"--bundle={partner.roots}", "--may-call=pay.shop")
    old = partner.issue(f"spiffe://{DOMAIN}/old")
    partner.authority = Authority(site.directory / "partner-next.pem")
    with partner.roots.open("a") as roots:
        roots.write(partner.authority.file.read_text())
    new = partner.issue(BATCH_ID)
    yield site.wait_for_response("a new foreign root is fetched", new, BATCH_ID)
    partner.issue(SERVER_ID)
    partner.authority.file.replace(partner.roots)
    yield site.wait_for_response("it verifies the fetch that withdraws the old one", old, "refused")
    partner.server.kill()
    wait_until(
        "a fetch fails",
        lambda: json.loads(site.cli("eu", "trust-domains", "--output=json"))["trust_domains"][0]["error"],
    )
    doctor = site.try_cli("eu", "doctor", "--output=json")
    yield "doctor reports a failed fetch", "foreign-bundle-stale" in doctor.stdout, True
    yield "the last bundle stays in use", request_caller(site.connect(new)), BATCH_ID
    partner.add()
    yield site.wait_for_response("access can be withdrawn meanwhile", new, "refused")
