"""Captured and uncaptured sockets that use the same ports must each get their own treatment."""

import os
import shutil
import socket
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from differential.checks import eventually, expect
from differential.mesh import SETUP_TIMEOUT_SECONDS, Proxy, Service, allocate_port, run_program
from differential.names.site import (
    APP_USER,
    CAPTURE,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    REMOTE_ADDRESS,
    REMOTE_ADDRESS_V6,
    Site,
    dig,
    encode_name,
    open_socket,
    serve_dns,
    serve_tcp,
)

MESH_NAME = "pay.shop.svc.clusterset.local"
CLIENTS = 8
MACHINE = ["--user", str(APP_USER)]
# What the init container and the CNI plugin pass, for a proxy that runs as root.
POD = ["--all-but", "0", "--inbound", "all"]
RESOLVED, DOCKER, CLUSTER_IP = "127.0.0.53", "127.0.0.11", "192.0.2.10"
# A stateful firewall, and DNAT like Docker's and kube-proxy's. It is loaded after the capture rules.
HOST_RULES = f"""table inet host
delete table inet host
table inet host {{
    chain input {{
        type filter hook input priority 0; policy drop
        ct state invalid drop
        ct state established,related accept
        iifname lo accept
        meta l4proto ipv6-icmp accept
    }}
    chain output {{
        type nat hook output priority -100
        ip daddr {DOCKER} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {DOCKER}:5353
        ip daddr {CLUSTER_IP} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {REMOTE_ADDRESS}
    }}
}}
"""


def start_captured_proxy(site: Site) -> Proxy:
    site.start_region("eu")
    proxy = site.start_proxy("eu", "pay", "shop", services=[Service("pay", 80, allocate_port())], extra_toml=CAPTURE)
    eventually("the service resolves", lambda: bool(dig(proxy.dns, MESH_NAME)))
    return proxy


def apply_rules(isthmus: Path, proxy: Proxy, mode: list[str], path: str = os.environ["PATH"]) -> None:
    ports = ["--proxy-port", proxy.outbound, "--dns-port", proxy.dns]
    run_program(isthmus, "capture", "apply", *mode, *ports, env={"PATH": path})
    run_program("nft", "-f", "-", input=HOST_RULES)


def hide_zones(site: Site) -> str:
    """Returns a PATH whose `nft` fails as on a kernel without conntrack zones."""
    nft = site.directory / "nft"
    script = f'rules=$(cat); case $rules in *"zone set"*) exit 1;; esac; echo "$rules" | {shutil.which("nft")} "$@"'
    nft.write_text(f"#!/bin/sh\n{script}\n")
    nft.chmod(0o755)
    return f"{site.directory}:{os.environ['PATH']}"


def count_wrong_lookups(proxy: Proxy, count: int) -> int:
    [address] = dig(proxy.dns, MESH_NAME)
    outside = f"{OUTSIDE_NAME}={OUTSIDE_ADDRESS}"
    names = [outside, f"{MESH_NAME}={address}", f"pay.shop={address}", outside, f"pay={address}"]
    return int(run_program(sys.executable, "-m", "differential.names.lookups", APP_USER, count, *names, timeout=3600))


def is_query_captured(user: int, port: int, server: str) -> bool:
    with open_socket(user, server, socket.SOCK_DGRAM) as client:
        client.settimeout(SETUP_TIMEOUT_SECONDS)
        client.bind(("", port))
        client.connect((server, 53))
        client.send(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + encode_name(MESH_NAME) + b"\0\1\0\1")
        return client.recv(512)[3] % 16 == 0


def check_lookups(site: Site, count: int) -> None:
    proxy = start_captured_proxy(site)
    apply_rules(site.isthmus, proxy, MACHINE)
    with ThreadPoolExecutor(CLIENTS) as pool:
        wrong = sum(pool.map(count_wrong_lookups, [proxy] * CLIENTS, [count // CLIENTS] * CLIENTS))
    expect(f"wrong lookups of {count}", wrong, 0)


def check_resolvers(site: Site, mode: list[str], has_zones: bool = True) -> None:
    serve_dns(RESOLVED)
    serve_dns(DOCKER, 5353)
    proxy = start_captured_proxy(site)
    apply_rules(site.isthmus, proxy, mode, os.environ["PATH"] if has_zones else hide_zones(site))

    servers = [REMOTE_ADDRESS, REMOTE_ADDRESS_V6, CLUSTER_IP, DOCKER]
    if mode == POD:
        expect("the pod's own resolver is captured", is_query_captured(APP_USER, allocate_port(), RESOLVED), False)
    else:
        servers.append(RESOLVED)

    for users in ([0, APP_USER, 0], [APP_USER, 0, APP_USER]):
        port = allocate_port()
        for server in servers:
            captured = [is_query_captured(user, port, server) for user in users]
            expect(f"queries to {server} from one port are captured", captured, [user != 0 for user in users])

    for server in servers:
        for options, count in [("ndots:5", 25), ("use-vc", 5)]:
            site.set_resolver(server, options)
            expect(f"wrong lookups at {server} with {options}", count_wrong_lookups(proxy, count), 0)


def is_connection_captured(user: int, port: int, server: tuple[str, int]) -> bool:
    with open_socket(user, server[0], socket.SOCK_STREAM) as client:
        client.settimeout(SETUP_TIMEOUT_SECONDS)
        client.bind(("", port))
        client.connect(server)
        seen = int(client.recv(16))
        client.send(b"reset")
        with suppress(ConnectionResetError):
            client.recv(1)
        return seen != port


def check_connections(site: Site) -> None:
    """The entry of a connection that the server has reset lasts for 10 s."""

    def report_port_and_reset(connection: socket.socket) -> None:
        connection.sendall(b"%d" % connection.getpeername()[1])
        connection.recv(16)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    proxy = start_captured_proxy(site)
    for mode, address in [(MACHINE, REMOTE_ADDRESS), (POD, REMOTE_ADDRESS_V6)]:
        with site.on_remote():
            serve_tcp(address, 7000, report_port_and_reset)
        apply_rules(site.isthmus, proxy, mode)

        for users in ([0, APP_USER, APP_USER, 0], [APP_USER, 0, 0, APP_USER]):
            port = allocate_port()
            captured = [is_connection_captured(user, port, (address, 7000)) for user in users]
            expect(f"connections to {address} from one port are captured", captured, [user != 0 for user in users])


def check_upgrade(site: Site, previous: Path) -> None:
    current, site.isthmus = site.isthmus, previous
    proxy = start_captured_proxy(site)
    apply_rules(current, proxy, MACHINE)
    expect("wrong lookups with an older proxy", count_wrong_lookups(proxy, 2000), 0)

    apply_rules(previous, proxy, MACHINE)
    site.isthmus = current
    site.restart(proxy)
    eventually("the proxy warns of older rules", lambda: "some DNS queries bypass" in proxy.log.read_text())
    expect("older rules still capture", is_query_captured(APP_USER, allocate_port(), REMOTE_ADDRESS), True)

    apply_rules(current, proxy, MACHINE)
    expect("wrong lookups after the upgrade", count_wrong_lookups(proxy, 2000), 0)
