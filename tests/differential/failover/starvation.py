"""A pair of sidecars and a pair of HAProxies, which each run for only 2 % of the time."""

import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from differential.failover.site import Replica, Site, list_failed, load
from differential.mesh import Daemon, allocate_port


def starve(daemons: tuple[Daemon, Daemon], seed: int) -> None:
    draw = random.Random(seed)
    for gap in (draw.uniform(0.5, 3) for _ in range(20)):
        for how, seconds in ((signal.SIGSTOP, gap), (signal.SIGCONT, gap / 49)):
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
