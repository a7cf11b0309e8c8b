"""HAProxy's `server-template` must find the instances that fit its payload size, and keep them."""

import csv
import re
from functools import partial

from differential.checks import eventually, expect
from differential.mesh import allocate_port, fetch_page
from differential.names.site import Site, dig

INSTANCES = 40
HOST = "pay.shop.svc.clusterset.local"
SRV, CONSUL_SRV = f"_http._tcp.{HOST}", "_pay._tcp.service.consul"


def register_instances(site: Site) -> None:
    def build(group: str, kind: str, name: str, **spec: object) -> dict[str, object]:
        metadata = {"name": name, "namespace": "shop"}
        return {"apiVersion": f"{group}/v1", "kind": kind, "metadata": metadata, "spec": spec}

    labels, ports = {"app": "pay"}, [{"name": "http", "port": 8080, "protocol": "http"}]
    entries = [
        build("networking.istio.io", "WorkloadEntry", f"pay-{n}", address=f"192.0.2.{100 + n}", labels=labels)
        for n in range(INSTANCES)
    ]
    selector = build("isthmus.dev", "ServiceSelector", "pay", selector=labels, accounts=[], ports=ports, headless=True)
    site.apply("eu", [*entries, selector])


def check_server_template(site: Site) -> None:
    site.start_region("eu")
    register_instances(site)
    consul = f"consul = {{ listen = '127.0.0.1:{allocate_port()}', addresses = 'instance' }}"
    proxy = site.start_proxy("eu", "web", "shop", extra_toml=consul)
    for name, kind in [(SRV, "SRV"), (CONSUL_SRV, "SRV"), (HOST, "A")]:
        records = partial(dig, proxy.dns, name, kind, "+tcp")
        eventually(f"records of {name} over TCP", partial(lambda read: len(read()), records), INSTANCES)

    # The DNS server, the name, the payload size, and the number of records that fit.
    backends = [
        (site.registry_dns["eu"], SRV, 8192, INSTANCES),
        (proxy.dns, CONSUL_SRV, 8192, INSTANCES),
        (proxy.dns, f"{HOST}:8080", 8192, INSTANCES),
        (proxy.dns, SRV, 512, 6),
        (proxy.dns, CONSUL_SRV, 512, 11),
        (proxy.dns, f"{HOST}:8080", 512, 28),
    ]
    stats = allocate_port()
    config = "defaults\n mode http\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n"
    config += f"listen stats\n bind 127.0.0.1:{stats}\n stats uri /\n stats show-legends\n"
    for n, (port, name, size, _) in enumerate(backends):
        config += f"resolvers r{n}\n nameserver mesh 127.0.0.1:{port}\n accepted_payload_size {size}\n"
        config += f"backend b{n}\n server-template s 50 {name} resolvers r{n} resolve-prefer ipv4 init-addr none\n"
    site.start_program("haproxy.cfg", stats, config, "haproxy", "-n", 100, "-f")

    def list_servers() -> list[set[str]]:
        rows = csv.DictReader(fetch_page(stats, "/;csv")[1].splitlines())
        usable = [row for row in rows if row["addr"] and not row["status"].startswith("MAINT")]
        return [{row["addr"] for row in usable if row["# pxname"] == f"b{n}"} for n in range(len(backends))]

    def count_queries() -> int:
        page = fetch_page(proxy.metrics, "/metrics")[1]
        return sum(map(int, re.findall(r"^isthmus_dns_answers_total\S* (\d+)", page, re.MULTILINE)))

    eventually("servers", lambda: list(map(len, list_servers())), [count for *_, count in backends])
    first, queries = list_servers(), count_queries()

    def has_polled_again() -> bool:
        expect("servers", list_servers(), first)
        # About five rounds.
        return count_queries() > queries + 100

    eventually("HAProxy repeats its queries", has_polled_again)
