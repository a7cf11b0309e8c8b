"""Moves two regions to an external CA and renews it, while every connection makes a new TLS handshake."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from cryptography import x509

from differential.external_ca.company import Vault
from differential.external_ca.site import FAST_ROTATION, SHORT_LIFETIME, Site
from differential.mesh import Service, Upstream, allocate_port, fetch_page, wait_until
from differential.servers import serve_tcp

REGIONS = ("eu", "us")
# A retry could hide a failed handshake from the client.
FAILURE_METRICS = ("isthmus_handshake_failed_total", "isthmus_outbound_retries_total")


def echoes(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
            connection.sendall(b"x")
            return connection.recv(1) == b"x"
    except OSError:
        return False


def call_until(stop: threading.Event, port: int) -> list[bool]:
    results = []
    while not stop.wait(0.1):
        results.append(echoes(port))
    return results


def count_internal_failures(site: Site) -> float:
    lines = [line for daemon in site.daemons for line in fetch_page(daemon.metrics, "/metrics")[1].splitlines()]
    return sum(float(line.split()[-1]) for line in lines if line.startswith(FAILURE_METRICS))


def start_workloads(site: Site) -> list[int]:
    """Returns the ports on which each region's client reaches each region's TCP service."""
    application = allocate_port()
    threading.Thread(target=serve_tcp, args=(application,), daemon=True).start()
    upstreams = [Upstream(f"echo-{region}.shop", 7) for region in REGIONS]
    ports: list[int] = []
    for region in REGIONS:
        site.start_proxy(region, "echo", "shop", services=[Service(f"echo-{region}", 7, application, "tcp")])
        site.export(region, f"echo-{region}.shop")
        ports += site.start_proxy(region, "web", "shop", upstreams=upstreams).upstreams.values()
    for port in ports:
        wait_until("the service responds", partial(echoes, port))
    return ports


def has_issuer_after(site: Site, region: str, name: str, ends_ms: int) -> bool:
    issuer = x509.load_pem_x509_certificates(site.chain(region, name).read_bytes())[1]
    return issuer.not_valid_after_utc.timestamp() * 1000 > ends_ms


def move_and_renew(site: Site, vault: Vault) -> None:
    """Vault signs for `eu`, and OpenSSL for `us`."""
    vault.set_capability("update")
    site.sign_and_import("us")
    for region in REGIONS:
        site.wait_for_status(region, "has withdrawn its own root", lambda it: it["issuer"] and it["anchors"] == 1)
    ends = {region: site.status(region)["issuing_ends_ms"] for region in REGIONS}
    site.sign_and_import("us", days=20)
    for region in REGIONS:
        for name in ("echo", "web"):
            wait_until("the renewed CA is in use", partial(has_issuer_after, site, region, name, ends[region]), 400)
            site.verify_workload(region, name)
    site.cli("eu", "ca", "rotate")
    site.sign_and_import("us", "--new-key")
    for region in REGIONS:
        site.wait_for_status(region, "has replaced its key", lambda it: it["sequence"] == 5)
    time.sleep(5)


def measure_handshakes(site: Site) -> None:
    vault = Vault(site.ca)
    # Holds the move back until there is traffic.
    vault.set_capability("deny")
    site.start_region("eu", registry_toml=FAST_ROTATION)
    site.restart_registry("eu", vault.signer_toml(vault.app_role_login, SHORT_LIFETIME))
    site.start_region("us", registry_toml=FAST_ROTATION)
    site.peer(*REGIONS)
    ports, stop = start_workloads(site), threading.Event()
    before = count_internal_failures(site)
    with ThreadPoolExecutor(len(ports)) as pool:
        clients = [pool.submit(call_until, stop, port) for port in ports]
        try:
            move_and_renew(site, vault)
        finally:
            stop.set()
    results = [result for client in clients for result in client.result()]
    internal = count_internal_failures(site) - before
    print(f"{results.count(False)} of {len(results)} handshakes failed; {internal:.0f} retried or failed at a registry")
    assert results and all(results) and not internal, "the bar is 0"
