"""The mesh that all checks share, one after the other.

In `eu`, the captured client `web` calls two versions of `catalog`, and `ledger`, whose inbound traffic is captured.
`stock` runs in four zones of three regions. All are in the namespace `shop`.
"""

import json
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.edge.certificates import Authority, KeyPair
from differential.external_ca.company import OpenSslCa
from differential.istio_tasks import network
from differential.istio_tasks.applications import Application, TokenIssuer
from differential.istio_tasks.client import Request, expect_outcomes
from differential.istio_tasks.objects import EGRESS_LABELS, INGRESS_LABELS, ROOT, Json
from differential.mesh import HOST_ADDRESS, Mesh, Proxy, Service, allocate_port, format_toml, run_program

CATALOG, LEDGER, STOCK = (f"http://{name}.shop.svc.cluster.local" for name in ("catalog", "ledger", "stock"))
SHOP = "www.shop.example"
ZONES = {"eu-a": "eu", "eu-b": "eu", "us-a": "us", "ap-a": "ap"}
# Ports of `ledger` itself. No application listens on the last one.
LEDGER_PORT, LEDGER_TCP_PORTS, LEDGER_UNDECLARED_PORT, LEDGER_SIDECAR_PORT = 8080, (7000, 7001), 7002, 8443
PROXY_PROTOCOL_PORT = 8099
FORMER_TRUST_DOMAIN = "former.example"
# A busy machine must not look like a failing endpoint.
PATIENT_OUTBOUND = '[outbound]\nconnect_timeout = "10s"\nsilence = "5s"\n'


class Site(Mesh):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.authority = Authority(directory / "public-root.pem")
        self._environment["SSL_CERT_FILE"] = str(self.authority.file)
        self.company_ca = OpenSslCa(directory)
        self.tls = self.build_tls()
        self.issuer = TokenIssuer()
        self.catalog = {version: Application(version) for version in ("old", "new")}
        self._objects: dict[str, Json] = {}

    def start(self) -> None:
        self._start_outside()
        settings = {"eu": self.company_ca.authority_toml("eu"), "us": "", "ap": ""}
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda name: self.start_region(name, registry_toml=settings[name]), settings))
            steps = self._start_catalog, self._start_stock, self._start_ingresses, self._start_captured
            for done in [pool.submit(step) for step in steps]:
                done.result()
        self.reset()

    def put(self, *objects: Json) -> str:
        """Applies objects in `eu` until the next reset, and returns the output."""
        output = self.apply("eu", objects)
        for item in objects:
            self._objects["{apiVersion} {kind} {metadata[namespace]}/{metadata[name]}".format(**item)] = item
        return output

    def delete(self, *objects: Json) -> None:
        self.cli("eu", "delete", "-f", "-", stdin="\n---\n".join(map(json.dumps, objects)))

    def reset(self) -> None:
        objects, self._objects = self._objects, {}
        if objects:
            self.delete(*objects.values())
        partner = Request(f"http://{network.PARTNER}")
        expect_outcomes("without rules", (Request(LEDGER), "ledger"), (partner, "partner"))

    def build_tls(self, client: KeyPair | None = None) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.authority.file)
        if client:
            context.load_cert_chain(client.bundle)
        return context

    def write_secret(self, path: str, *hosts: str, authority: Authority | None = None) -> KeyPair:
        """Writes the Secret `NAMESPACE/NAME`, with a `ca.crt`."""
        directory = self.directory / "secrets" / path
        pair = (authority or self.authority).issue(directory, *hosts)
        (directory / "ca.crt").write_bytes(self.authority.file.read_bytes())
        return pair

    def _start_outside(self) -> None:
        network.create_outside(self.directory)
        pair = self.write_secret("outside/all", network.PARTNER, network.STRANGER, network.BANK, *network.WIKIS)
        with network.enter_outside():
            Application("partner", network.PARTNER_ADDRESS, 80)
            Application("partner-tls", network.PARTNER_ADDRESS, 443, pair.bundle)
            Application("bank", network.BANK_ADDRESS, 443, pair.bundle).require_client_certificate(self.authority.file)

    def _start_catalog(self) -> None:
        for version, application in self.catalog.items():
            names, ports = ("catalog", f"catalog-{version}"), {80: "http", 7000: "tcp"}
            services = [Service(name, port, application.port, ports[port]) for name in names for port in ports]
            self.start_proxy("eu", f"catalog-{version}", "shop", services=services, labels={"version": version})

    def _start_stock(self) -> None:
        self.stock: dict[str, Proxy] = {}
        for zone, region in ZONES.items():
            services, toml = [Service("stock", 80, Application(zone).port)], f'zone = "{zone}"\n{PATIENT_OUTBOUND}'
            self.stock[zone] = self.start_proxy(
                region, f"stock-{zone}", "shop", services=services, extra_toml=toml, account="stock"
            )
            if region != "eu":
                self.peer("eu", region)
                self.export(region, "stock.shop")

    def _start_ingresses(self) -> None:
        table = f"""{PATIENT_OUTBOUND}[ingress]
            certificates = "{self.directory / "secrets"}"
            trusted_ranges = ["{network.OUTSIDE_ADDRESS}/32"]
            proxy_protocol_ports = [{PROXY_PROTOCOL_PORT}]
        """
        self.start_ingress("eu", "public", "shop", f'{table}gateway = "public"')
        for name, labels in {"front": INGRESS_LABELS, "exit": EGRESS_LABELS}.items():
            self.start_ingress("eu", name, ROOT, f"workload.labels = {format_toml(labels)}\n{table}")

    def _start_captured(self) -> None:
        ports = [LEDGER_PORT, *LEDGER_TCP_PORTS, LEDGER_UNDECLARED_PORT]
        for port in ports:
            Application("ledger", "0.0.0.0", port)
        secure = Application("ledger-tls", tls=self.write_secret("shop/ledger", SHOP).bundle)
        services = [Service("ledger", 80, LEDGER_PORT), Service("ledger", 443, secure.port, "tcp")]
        services += [Service("ledger", port, port, "tcp") for port in LEDGER_TCP_PORTS]
        inbound = allocate_port()
        toml = f"""workload.address = "{HOST_ADDRESS}"
            [inbound]
            listen = "0.0.0.0:{inbound}"
            capture = true
            trust_domain_aliases = ["{FORMER_TRUST_DOMAIN}"]"""
        self.ledger = self.start_proxy(
            "eu", "ledger", "shop", services=services, labels={"app": "ledger"}, extra_toml=toml
        )
        self.ledger.inbound = inbound
        toml = f'zone = "eu-a"\ndns.upstreams = "none"\n{PATIENT_OUTBOUND}capture = true'
        web = self.start_proxy("eu", "web", "shop", labels={"app": "web"}, extra_toml=toml)
        (web.config.with_suffix("") / "certificates").symlink_to(self.directory / "secrets")
        options = ["--user", network.CAPTURED_USER, "--proxy-port", web.outbound, "--dns-port", web.dns]
        options += ["--inbound-port", inbound, "--inbound", ",".join(map(str, [*ports, LEDGER_SIDECAR_PORT]))]
        run_program(self.isthmus, "capture", "apply", *options, env=self._environment)
