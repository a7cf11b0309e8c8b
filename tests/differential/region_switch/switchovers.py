"""Planned switchovers under pooled writers in three regions, through the mesh and through HAProxy at the same time.

HAProxy runs beside each writer, and reaches the servers directly. It has the same check and interval, acts on the
first result, and closes the connections of a server that fails.
"""

import statistics
import time
from collections.abc import Callable

from differential.checks import eventually
from differential.game_day.deployment import in_parallel
from differential.game_day.inventory import REGIONS
from differential.region_switch import postgres, sentinel
from differential.region_switch.site import Client, Site, print_figure

HAPROXY_PORT = 6000
HAPROXY = f"""
global
    maxconn 100
    nbthread 1
listen primary
    bind 127.0.0.1:{HAPROXY_PORT}
    timeout connect 1s
    timeout check 3s
    timeout client 1h
    timeout server 1h
    default-server check inter 500ms fall 1 rise 1 on-marked-down shutdown-sessions
"""


def start_writers(site: Site, kind: str, port: int) -> list[Client]:
    def start(region: str) -> Client:
        site.join(f"{region}-web", "proxy", "shop/web", "--capture", "app")
        writer = site.start_program(f"{region}-web", "mesh", "writer", kind, "orders.db", port)
        writer.wait_until_served()
        return writer

    return in_parallel(start, REGIONS)


def start_haproxy_writers(site: Site, kind: str, port: int, check: str) -> list[Client]:
    # Only the mesh's ports were open between the regions.
    site.router.run("nft", "flush", "ruleset")
    servers = [f"server {it} {site.address(f'{it}-db')}:{port}" for it in REGIONS]

    def start(region: str) -> Client:
        machine = site.machines[f"{region}-web"]
        machine.write("/etc/haproxy.cfg", "\n".join([HAPROXY, check, *servers, ""]))
        site.start_unit(machine, "balancer", "ExecStart=haproxy -db -f /etc/haproxy.cfg\nUser=haproxy")
        writer = site.start_program(machine.name, "haproxy", "writer", kind, "127.0.0.1", HAPROXY_PORT)
        writer.wait_until_served()
        return writer

    return in_parallel(start, REGIONS)


def compare_pauses(paths: dict[str, list[Client]], rounds: int, switch: Callable[[], None]) -> None:
    pauses: dict[str, list[float]] = {name: [] for name in paths}
    first = time.time()
    for number in range(1, rounds + 1):
        start = time.time()
        switch()
        in_parallel(Client.wait_until_served, [it for writers in paths.values() for it in writers])
        for name, writers in paths.items():
            pauses[name].append(max(it.measure_pause(start) for it in writers))
        print_figure(f"switchover {number}: " + ", ".join(f"{name} {it[-1]:.2f} s" for name, it in pauses.items()))
    for name, times in pauses.items():
        errors = [call.error for writer in paths[name] for call in writer.read_calls(first) if call.error]
        refused = sum("RefusedWrite" in it for it in errors)
        print_figure(
            f"{name}: the slowest region's pause has a median of {statistics.median(times):.2f} s and a maximum of "
            f"{max(times):.2f} s; {len(errors)} writes failed, {refused} on a standby"
        )


def check_patroni(site: Site, rounds: int) -> None:
    site.start_regions("etcd", "db", "web")
    postgres.start_database(site, {"listen: 127.0.0.1:": "listen: 0.0.0.0:", "all 127.0.0.1/32": "all all"})
    check = "option httpchk GET /primary\ndefault-server port 8008"
    paths = {
        "Isthmus": start_writers(site, "postgres", 5432),
        "HAProxy": start_haproxy_writers(site, "postgres", 5432, check),
    }

    def switch() -> None:
        following = REGIONS[REGIONS.index(postgres.find_primary(site)) - 2]
        site.run("eu-registry", f"ssh postgres@eu-db {postgres.PATRONICTL} switchover --candidate {following} --force")
        eventually("the primary", lambda: postgres.wait_for_standbys(site), following)

    compare_pauses(paths, rounds, switch)
    postgres.check_no_write_lost(site, paths["Isthmus"])


def check_sentinel(site: Site, rounds: int) -> None:
    site.start_regions("db", "web")
    sentinel.start_store(site)
    check = r"""option tcp-check
        tcp-check connect
        tcp-check send "ROLE\r\n"
        tcp-check expect min-recv 16 string master
        tcp-check connect port 26379
        tcp-check send "SENTINEL get-master-addr-by-name main\r\n"
        tcp-check expect min-recv 16 string-lf redis.%[srv_name]-1"""
    paths = {
        "Isthmus": start_writers(site, "redis", 6379),
        "HAProxy": start_haproxy_writers(site, "redis", 6379, check),
    }
    compare_pauses(paths, rounds, lambda: sentinel.fail_over(site))
    # Replication is asynchronous, and the old primary takes writes until its Sentinel knows the new one.
    acknowledged = {
        name: {call.result for writer in writers for call in writer.read_calls() if call.result}
        for name, writers in paths.items()
    }
    stored = set(sentinel.ask(site, sentinel.wait_for_replicas(site), "smembers orders"))
    for name, keys in acknowledged.items():
        print_figure(f"{name}: Redis lost {len(keys - stored)} of {len(keys)} acknowledged writes")
