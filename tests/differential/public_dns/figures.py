"""Queries per CPU second by dnsperf: mesh and public names, beside CoreDNS and NSD with the same public name."""

import os
import re
import statistics
from pathlib import Path

from differential.checks import expect
from differential.mesh import Daemon, Service, allocate_port, require_tools, run_program
from differential.public_dns.site import SHOP, ZONE, Site, build_gateway, dig, format_public_dns

SECONDS, ROUNDS = 3, 5
ADDRESS, PUBLIC, COREDNS, NSD = "127.80.4.1", "127.53.4.1", "127.53.4.2", "127.53.4.3"
MESH_NAME = "pay.shop.svc.clusterset.local"


def read_cpu_seconds(pid: int) -> float:
    """Includes the process's descendants."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = [it for task in Path(f"/proc/{pid}/task").iterdir() for it in (task / "children").read_text().split()]
    own = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return own + sum(read_cpu_seconds(int(child)) for child in children)


def measure(site: Site, server: Daemon, address: str, port: int, name: str) -> float:
    server.process.wait_ready(lambda: dig(address, "-p", str(port), name).data)
    queries = site.directory / "queries.txt"
    queries.write_text(f"{name} A\n")
    before = read_cpu_seconds(server.pid)
    output = run_program("dnsperf", "-s", address, "-p", port, "-d", queries, "-l", SECONDS, "-q", 64)
    seconds = read_cpu_seconds(server.pid) - before
    count, percent = re.findall(r"NOERROR (\d+) \(([\d.]+)%\)", output)[0]
    expect("share of NOERROR", percent, "100.00")
    return int(count) / seconds


def compare_servers(site: Site) -> None:
    require_tools("coredns")
    table = f"[dns]\nqueries_per_source = 0\n{format_public_dns(PUBLIC)}responses_per_source = 0"
    registry = site.start_region("ch", registry_toml=table).registry
    mesh_port = int(re.findall(r'"dns" = "127.0.0.1:(\d+)"', registry.config.read_text())[0])
    site.apply("ch", build_gateway("public", SHOP))
    site.serve_gateway("ch", "public", ADDRESS, ADDRESS)
    site.start_proxy("ch", "pay", "shop", services=[Service("pay", 80, allocate_port())])
    nsd = site.start_nsd("nsd", NSD, f"{ZONE}.", f"shop A {ADDRESS}")
    corefile = f"{ZONE} {{\n  bind {COREDNS}\n  file {site.directory / 'nsd.zone'}\n}}\n"
    coredns = site.start_server("coredns", COREDNS, ZONE, corefile, "coredns", "-conf")

    servers = {
        "mesh name": (registry, "127.0.0.1", mesh_port, MESH_NAME),
        "public name": (registry, PUBLIC, 53, SHOP),
        "CoreDNS": (coredns, COREDNS, 53, SHOP),
        "NSD": (nsd, NSD, 53, SHOP),
    }
    rounds = [{name: measure(site, *it) for name, it in servers.items()} for _ in range(ROUNDS)]
    rates = {name: statistics.median(it[name] for it in rounds) for name in servers}
    for name, rate in rates.items():
        print(f"       {name:<12} {rate:>9,.0f} queries per CPU second")
    assert min(rates["mesh name"], rates["public name"]) >= 2 * rates["CoreDNS"], "the bar is twice CoreDNS"
