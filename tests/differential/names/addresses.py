"""A machine with a proxy and a gateway gets a new address."""

import signal

from differential.checks import call, eventually, expect, list_findings
from differential.mesh import Daemon, Service, allocate_port
from differential.names.site import REMOTE_ADDRESS, Site, dig, run_ip, serve_tcp, serve_text


def move(site: Site, address: str) -> None:
    with site.on_remote():
        run_ip("address flush dev out", f"address add {address}/24 dev out")


def start_server(site: Site, name: str, toml: str = "") -> Daemon:
    with site.on_remote():
        services = [Service(name, 80, serve_text(allocate_port(), name))]
    toml += f"\ninbound.listen = '0.0.0.0:{allocate_port()}'"
    return site.start_proxy("eu", f"remote-{name}", "shop", account=name, services=services, extra_toml=toml)


def resolve(site: Site, name: str) -> list[str]:
    return dig(site.registry_dns["eu"], f"{name}.shop.svc.eu.region.isthmus")


def check_detected(site: Site) -> None:
    site.start_region("eu").gateway.process.stop(signal.SIGTERM)
    daemons = [start_server(site, "pay"), site.start_gateway("eu", "remote-gateway", "listen = '0.0.0.0:15443'")]
    site.export("eu", "pay.shop")
    near = site.start_proxy("eu", "near", "shop")
    far = site.start_proxy("eu", "far", "shop", extra_toml="cluster = 'other'")

    def expect_served_at(address: str) -> None:
        eventually("the address in DNS", lambda: resolve(site, "pay"), [address])
        eventually("a call in the cluster", lambda: call(near, "http://pay.shop/"), (200, "pay"))
        eventually("a call through the gateway", lambda: call(far, "http://pay.shop/"), (200, "pay"))

    expect_served_at(REMOTE_ADDRESS)
    move(site, "192.0.2.3")
    expect_served_at("192.0.2.3")

    for daemon in daemons:
        daemon.process.stop()
    move(site, "192.0.2.4")
    for daemon in daemons:
        site.restart(daemon)
    expect_served_at("192.0.2.4")
    expect("findings", list_findings(site, "address-lost"), [])


def check_configured(site: Site) -> None:
    nat, floating = "192.0.2.99", "192.0.2.98"
    site.start_region("eu")
    with site.on_remote():
        run_ip(f"address add {floating}/32 dev out")
    pay = start_server(site, "pay", f"workload.address = '{REMOTE_ADDRESS}'")
    start_server(site, "nat", f"workload.address = '{nat}'")
    for name, address, port in [("gateway", REMOTE_ADDRESS, 15443), ("floating", floating, 15444)]:
        site.start_gateway("eu", f"remote-{name}", f"listen = '0.0.0.0:{port}'\nadvertise = '{address}:{port}'")
    eventually("the address in DNS", lambda: resolve(site, "pay"), [REMOTE_ADDRESS])

    def list_lost() -> list[str]:
        return sorted(finding.split()[1] for finding in list_findings(site, "address-lost"))

    run_ip(f"address add {floating}/32 dev out")
    serve_tcp(floating, 15444, lambda _: None)
    move(site, "192.0.2.3")
    eventually("who has lost an address", list_lost, ["eu-remote-gateway", "eu-remote-pay"])
    expect("the lost address in DNS", resolve(site, "pay"), [])
    eventually("the NAT's address in DNS", lambda: resolve(site, "nat"), [nat])

    site.restart(pay)
    eventually("the same after a restart", list_lost, ["eu-remote-gateway", "eu-remote-pay"])
    expect("the lost address in DNS", resolve(site, "pay"), [])

    with site.on_remote():
        run_ip(f"address add {REMOTE_ADDRESS}/24 dev out")
    eventually("the returned address in DNS", lambda: resolve(site, "pay"), [REMOTE_ADDRESS])
    eventually("who has lost an address", list_lost, [])
