"""What dig and Unbound get from a healthy zone, also after malformed queries and during a flood."""

import random
import re
import socket
import struct
from functools import partial
from pathlib import Path

from differential.checks import eventually, expect, list_findings
from differential.mesh import SETUP_TIMEOUT_SECONDS, Process, fetch_page
from differential.public_dns.site import (
    INGRESSES,
    LOAD_BALANCER,
    LOAD_BALANCER_ADDRESS,
    NAME_SERVERS,
    RESOLVER,
    SHOP,
    TTL,
    ZONE,
    Site,
    build_gateway,
    dig,
    visit,
)

EU = NAME_SERVERS["eu"]
SOA = f"{ZONE}. {TTL} SOA ns-eu.{ZONE}. hostmaster.{ZONE}. 1 7200 1800 1209600 {TTL}"


def check_records(site: Site) -> None:
    own = [INGRESSES["eu"]]
    cases = [
        (SHOP, "NOERROR", own),
        (f"x.y.any.{ZONE}", "NOERROR", own),
        (f"{SHOP} ANY", "NOERROR", own),
        (f"{ZONE} SOA", "NOERROR", [SOA.split(" ", 3)[3]]),
        (f"{ZONE} NS", "NOERROR", [f"ns-eu.{ZONE}.", f"ns-us.{ZONE}."]),
        (f"ns-us.{ZONE}", "NOERROR", [NAME_SERVERS["us"]]),
        *((query, "NOERROR", []) for query in (f"{SHOP} AAAA", f"{SHOP} CAA", ZONE, f"b.{ZONE}", f"any.{ZONE} NS")),
        *((f"{name}.{ZONE}", "NXDOMAIN", []) for name in ("other", "x.shop", "public-isthmus-dns.shop")),
    ]
    for query, status, data in cases:
        for option in ("+edns", "+noedns", "+tcp"):
            got = dig(EU, *query.split(), option)
            expected = (status, {"qr", "aa", "rd"}, data, None if data else [SOA])
            expect(f"{query} {option}", (got.status, got.flags, got.data, got.sections.get("AUTHORITY")), expected)
    glue = [f"ns-{region}.{ZONE}. 3600 A {address}" for region, address in NAME_SERVERS.items()]
    expect("glue", dig(EU, ZONE, "NS").sections["ADDITIONAL"], glue)
    mixed = "sHoP.aPp.ExAmPlE.cOm."
    expect("mixed case", dig(EU, mixed).sections["ANSWER"], [f"{mixed} {TTL} A {own[0]}"])
    options = dig(EU, SHOP, "+dnssec", "+ednsopt=65001:00", "+ednsflags=0x80", "+subnet=198.51.100.0/24")
    assert options.data == own and "version: 0, flags: do; udp: 1232\n;; QUESTION" in options.text, options.text


def check_refusals(site: Site) -> None:
    for query, status in [
        ("www.example.com", "REFUSED"),
        ("public-isthmus-dns.shop.svc.clusterset.local", "REFUSED"),
        (". NS", "REFUSED"),
        ("version.bind TXT CH", "REFUSED"),
        (f"{ZONE} AXFR +comments", "REFUSED"),
        (f"{ZONE} IXFR=0 +comments", "REFUSED"),
        (f"{ZONE} SOA +opcode=update", "NOTIMP"),
        (f"{ZONE} SOA +opcode=notify", "NOTIMP"),
        (f"{SHOP} +edns=1 +noednsnegotiation", "BADVERS"),
        (f"{SHOP} +header-only", "FORMERR"),
    ]:
        got = dig(EU, *query.split())
        expect(query, (got.status, got.flags & {"aa", "ra"}, got.data), (status, set(), []))


def check_resolver(site: Site) -> None:
    for host in (SHOP, f"a.b.{ZONE}", f"x.y.any.{ZONE}", "www.example.com"):
        assert visit(host) in INGRESSES.values(), host
    expect("a missing name", dig(RESOLVER, f"x.b.{ZONE}").status, "NXDOMAIN")


def check_load_balancer_name(site: Site) -> None:
    """Only `us` has this Gateway, and `eu` learns of it only from the export."""
    host = f"named.{ZONE}"
    site.apply("us", build_gateway("named", host, ZONE))
    site.serve_gateway("us", "named", LOAD_BALANCER_ADDRESS, LOAD_BALANCER)
    site.wait_for(NAME_SERVERS["us"], host, f"{LOAD_BALANCER}.")
    expect("before the export", dig(EU, host).status, "NXDOMAIN")
    site.export("us", "named-isthmus-dns.shop")
    site.wait_for(EU, host, f"{LOAD_BALANCER}.")
    site.wait_for(EU, ZONE, LOAD_BALANCER_ADDRESS)
    for name in (host, ZONE):
        eventually(name, partial(visit, name), LOAD_BALANCER_ADDRESS)


def check_doctor(site: Site) -> None:
    def list_own_findings() -> list[tuple[str, str]]:
        findings = site.query("eu", "doctor")["findings"]
        return [(it["level"], it["name"]) for it in findings if it["check"] == "public-dns"]

    records = site.cli("eu", "public-dns")
    for parent, finding in [
        ("", ("fault", "zone-not-delegated")),
        (records.replace(NAME_SERVERS["us"], "127.53.9.9"), ("warning", "delegation-differs")),
        (records, ("ok", "")),
    ]:
        site.delegate(parent)
        eventually("doctor", list_own_findings, [finding])
    expect("failing name servers", list_findings(site, "name-server-failing"), [])


def read_counter(site: Site, name: str) -> int:
    page = fetch_page(site.regions["eu"].registry.metrics, "/metrics")[1]
    return sum(int(line.split()[-1]) for line in page.splitlines() if line.startswith(f"isthmus_public_dns_{name}"))


def read_memory_kib(pid: int) -> int:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def send_damaged_queries(count: int) -> None:
    """Each comes from another network, which the rate limit must not remember."""
    name = b"".join(bytes([len(label)]) + label.encode() for label in f"{SHOP}.".split("."))
    whole = struct.pack("!6H", 1, 0, 1, 0, 0, 1) + name + b"\0\1\0\1" + b"\0\0\x29\x10" + bytes(7)
    generator = random.Random(1)
    for number in range(count):
        query = bytearray(whole[: generator.randint(1, 2 * len(whole))])
        for _ in range(generator.randrange(4)):
            query[generator.randrange(len(query))] = generator.randrange(256)
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.bind((f"127.{100 + number // 256 % 100}.{number % 256}.1", 0))
            client.sendto(query, (EU, 53))
        if number % 100 == 0:
            with socket.create_connection((EU, 53), SETUP_TIMEOUT_SECONDS) as client:
                client.sendall(struct.pack("!H", generator.choice([len(query), 65535])) + query)


def check_flood(site: Site) -> None:
    registry, queries = site.regions["eu"].registry, site.directory / "flood.txt"
    before = read_memory_kib(registry.pid)
    send_damaged_queries(20_000)
    assert read_counter(site, 'responses_total{code="FORMERR"}') > 1000

    queries.write_text("".join(f"name-{number}.{ZONE} A\n" for number in range(10_000)))
    limits = ["-l", int(SETUP_TIMEOUT_SECONDS), "-Q", 20_000, "-q", 10_000, "-t", 0.2]
    with Process(
        site.directory / "flood.log", "dnsperf", "-s", EU, "-a", "127.99.0.1", "-d", queries, *limits
    ) as flood:
        limited = [f'limited_total{{action="{action}"}}' for action in ("dropped", "truncated")]
        flood.wait_ready(lambda: all(read_counter(site, name) > 20_000 for name in limited))
        expect("the limited network, over TCP", dig(EU, SHOP, "+tcp", "-b", "127.99.0.2").data, [INGRESSES["eu"]])
        site.apply("eu", build_gateway("public", SHOP, f"new.{ZONE}"))
        site.wait_for(EU, f"new.{ZONE}", INGRESSES["eu"])
        flood.check_alive()
    growth = read_memory_kib(registry.pid) - before
    print(f"       the registry grew by {growth} KiB")
    assert growth < 16 * 1024
