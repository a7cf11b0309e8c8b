"""Traffic from a sidecar straight to hosts outside the mesh."""

import shutil
import socket

from differential.checks import expect
from differential.istio_tasks.applications import Application, TunnelHandler
from differential.istio_tasks.client import CLOSED, Request, expect_outcomes
from differential.istio_tasks.network import (
    BANK,
    OUTSIDE_ADDRESS,
    PARTNER,
    STRANGER,
    WIKI_WILDCARD,
    WIKIS,
    dial_captured,
    enter_outside,
)
from differential.istio_tasks.objects import (
    HTTP_PORT,
    HTTPS_PORT,
    REGISTRY_ONLY,
    Json,
    build_destination_rule,
    build_port,
    build_port_tls,
    build_route,
    build_service_entry,
    build_virtual_service,
    route_to,
)
from differential.istio_tasks.site import Site

PLAIN, SLOW = Request(f"http://{PARTNER}"), Request(f"http://{PARTNER}/slow")
PARTNER_ENTRY = build_service_entry(PARTNER, HTTP_PORT, HTTPS_PORT, resolution="DNS", location="MESH_EXTERNAL")


def originate_tls(site: Site, host: str, tls: Json, **spec: object) -> None:
    entry = build_service_entry(host, HTTP_PORT | {"targetPort": 443}, HTTPS_PORT, resolution="DNS")
    site.put(entry, build_destination_rule(host, trafficPolicy=build_port_tls(80, **tls), **spec))


def write_client_files(site: Site) -> Json:
    """Returns the `tls` settings that the bank requires."""
    pair = site.write_secret("shop/bank-client", "client.example")
    files = {"clientCertificate": pair.certificate, "privateKey": pair.key, "caCertificates": site.authority.file}
    return {"mode": "MUTUAL", "sni": BANK} | {name: str(file) for name, file in files.items()}


def check_external_services(site: Site) -> None:
    secure, stranger = (Request(f"https://{host}", tls=site.tls) for host in (PARTNER, STRANGER))
    expect_outcomes("ALLOW_ANY", (secure, "partner-tls"), (stranger, "partner-tls"))
    site.put(REGISTRY_ONLY)
    expect_outcomes("REGISTRY_ONLY", (secure, CLOSED), (stranger, CLOSED))
    site.put(PARTNER_ENTRY)
    expect_outcomes("a ServiceEntry", (PLAIN, "partner"), (secure, "partner-tls"), (stranger, CLOSED))
    site.put(build_virtual_service(PARTNER, http=[route_to(PARTNER) | {"timeout": "0.5s"}]))
    expect_outcomes("a timeout", (PLAIN, "partner"), (SLOW, 504))


def check_service_entry_parent(site: Site) -> None:
    parent = {"group": "networking.istio.io", "kind": "ServiceEntry", "name": PARTNER_ENTRY["metadata"]["name"]}
    backend = {"group": "networking.istio.io", "kind": "Hostname", "name": PARTNER, "port": 80}
    rule = {"timeouts": {"request": "500ms"}, "backendRefs": [backend]}
    site.put(PARTNER_ENTRY, build_route(parent, rule, hostnames=[PARTNER]))
    expect_outcomes("a timeout", (PLAIN, "partner"), (SLOW, 504))


def check_tls_origination(site: Site) -> None:
    originate_tls(site, PARTNER, {"mode": "SIMPLE"})
    expect_outcomes("SIMPLE", (PLAIN, "partner-tls"), (Request(f"https://{PARTNER}", tls=site.tls), "partner-tls"))
    originate_tls(site, BANK, write_client_files(site), workloadSelector={"matchLabels": {"app": "web"}})
    expect_outcomes("MUTUAL", (Request(f"http://{BANK}"), "bank"), (Request(f"https://{BANK}", tls=site.tls), CLOSED))


def check_credential_name(site: Site) -> None:
    request = Request(f"http://{BANK}")
    secret = site.write_secret("shop/bank-secret", "client.example").certificate.parent
    tls = {"mode": "MUTUAL", "credentialName": "bank-secret", "sni": BANK}
    originate_tls(site, BANK, tls, workloadSelector={"matchLabels": {"app": "web"}})
    expect_outcomes("MUTUAL", (request, "bank"))
    shutil.rmtree(secret)
    expect_outcomes("a deleted Secret", (request, 502))
    site.write_secret("shop/bank-secret", "client.example")
    expect_outcomes("a new Secret", (request, "bank"))
    originate_tls(site, BANK, tls)
    expect_outcomes("no workloadSelector", (request, 502))


def check_wildcard_hosts(site: Site) -> None:
    site.put(REGISTRY_ONLY, build_service_entry(WIKI_WILDCARD, HTTPS_PORT))
    wikis = [(Request(f"https://{host}", tls=site.tls), "partner-tls") for host in WIKIS]
    expect_outcomes("only the domain", (Request(f"https://{STRANGER}", tls=site.tls), CLOSED), *wikis)


def check_https_proxy(site: Site) -> None:
    with enter_outside():
        proxy = Application("proxy", OUTSIDE_ADDRESS, handler=TunnelHandler)

    def dial_tunnel(host: str, port: int) -> socket.socket:
        connection = dial_captured(OUTSIDE_ADDRESS, proxy.port)
        connection.sendall(f"CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
        with connection.makefile("rb") as response:
            while response.readline().strip():
                pass
        return connection

    request = Request(f"https://{STRANGER}", dial=dial_tunnel, tls=site.tls)
    site.put(REGISTRY_ONLY)
    expect_outcomes("an unknown proxy", (request, CLOSED))
    proxy.paths.clear()
    fields = {"addresses": [f"{OUTSIDE_ADDRESS}/32"], "location": "MESH_EXTERNAL", "resolution": "NONE"}
    site.put(build_service_entry("proxy.office.example", build_port(proxy.port, "TCP"), **fields))
    expect_outcomes("a declared proxy", (request, "partner-tls"))
    expect("the proxy's tunnels", set(proxy.paths), {f"{STRANGER}:443"})
