"""Proxies that run for only a small part of the time."""

import random
import signal
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from differential.checks import call, eventually, expect
from differential.edge.objects import build_object
from differential.failover.site import Replica, Site, list_failed, load
from differential.mesh import Daemon, Service, Upstream, allocate_port, fetch_page


def starve(daemons: Sequence[Daemon], seed: int, share: float = 0.02, gaps: int = 20) -> None:
    draw = random.Random(seed)
    for gap in (draw.uniform(0.5, 3) for _ in range(gaps)):
        for how, seconds in ((signal.SIGSTOP, gap), (signal.SIGCONT, gap * share / (1 - share))):
            for daemon in daemons:
                daemon.process.send_signal(how)
            time.sleep(seconds)


def start_haproxy(site: Site, name: str, backend: int) -> Daemon:
    """With the timeouts of Debian's package."""
    port, timeouts = allocate_port(), "timeout connect 5s\ntimeout client 50s\ntimeout server 50s"
    config = f"listen pay\nmode http\n{timeouts}\nbind 127.0.0.1:{port}\nserver pay 127.0.0.1:{backend}\n"
    return site.start_program(f"{name}.cfg", port, config, "haproxy", "-db", "-f")


def check_starved_pair(site: Site, gateways: int) -> None:
    site.start(at_home=0)
    for number in range(1, gateways):
        site.start_gateway("us", f"gateway-{number}", "")
    far = start_haproxy(site, "far", Replica("us").port)
    near = start_haproxy(site, "near", far.admin)

    site.standby.requests = 0
    with load(site.client.outbound, 5) as own, load(near.admin, 5) as peer, ThreadPoolExecutor() as pool:
        list(pool.map(starve, [(site.client, near), (site.standby.proxy, far)], (1, 2)))
    failed, peer_failed, executed = list_failed(own), list_failed(peer), site.standby.requests
    print(f"{gateways=}: {len(failed)} of {len(own)} failed, {executed} ran; HAProxy {len(peer_failed)} of {len(peer)}")
    assert len(failed) / len(own) <= len(peer_failed) / len(peer) + 0.01, set(failed)
    assert executed <= len(own), "requests ran twice"


def check_starved_node(site: Site) -> None:
    """All replicas lack CPU at once, so none is better than the one that has a request."""
    site.start(at_home=0)
    replicas = [site.standby, *(site.add_replica("us", f"pay-{number}") for number in range(5))]
    before = site.standby.requests
    with load(site.client.outbound, 30) as responses:
        eventually("a request at each replica", lambda: all(it.requests for it in replicas))
        starve([it.proxy for it in replicas], seed=3, share=0.1, gaps=12)
    failed, executed = list_failed(responses), sum(it.requests for it in replicas) - before
    print(f"{len(failed)} of {len(responses)} failed, {executed} ran")
    assert not failed, set(failed)
    assert executed <= 1.1 * len(responses), "many requests ran twice"


def check_paused_handshakes(site: Site) -> None:
    """Both replicas of a service are paused for longer than the first handshake with each may take."""
    site.start_region("eu")
    port, upstreams = Replica("eu").port, [Upstream("pay.shop", 80), Upstream("db.shop", 80)]
    services = [Service("pay", 80, port), Service("db", 80, port, protocol="tcp"), Service("cart", 80, port)]
    servers = [site.start_proxy("eu", f"pay-{number}", "shop", services=services) for number in range(2)]
    site.start_proxy("eu", "sorry", "shop", services=[Service("sorry", 80, Replica("sorry").port)])
    policy = {"service": "cart", "fallback": [{"service": "sorry"}]}
    site.apply("eu", [build_object("isthmus.dev/v1", "FailoverPolicy", "cart", policy)])
    client = site.start_proxy("eu", "web", "shop", upstreams=upstreams)
    with ThreadPoolExecutor() as pool:
        for server in servers:
            server.process.send_signal(signal.SIGSTOP)
        responses = pool.map(lambda it: fetch_page(client.upstreams[it], "/"), upstreams)
        expect("the response with a fallback", call(client, "http://cart.shop/"), (200, "sorry"))
        time.sleep(1)
        for server in servers:
            server.process.send_signal(signal.SIGCONT)
        expect("the responses over HTTP and TCP", list(responses), [(200, "eu")] * 2)
