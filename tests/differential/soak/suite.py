"""Sends light traffic from `eu` through the gateway of `us`, while certificates and connections keep expiring."""

import argparse
import functools
import itertools
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from differential.mesh import Mesh, Proxy, Service, SetupError, Upstream, allocate_port, wait_until
from differential.servers import SERVERS
from differential.soak import traffic
from differential.soak.usage import TOLERANCES, compare_sixths, read_metric, sample_usage

# The shortest that the registry accepts.
CERTIFICATE_SECONDS = 60
# Proxies accept any age and idle timeout above zero. These leave time for a handshake on a busy machine.
POOL_IDLE_SECONDS = 1
DEMAND_IDLE_SECONDS = 5
# Ends streams by design, so it must be well above the pause between their messages.
TUNNEL_IDLE_SECONDS = 10

REGISTRY_TOML = f"""
certificates.lifetime = "{CERTIFICATE_SECONDS}s"
limits.connection_age = "1s"
# The least allowed, so that the log is also compacted many times.
raft.snapshot_every = 100
"""
GATEWAY_TOML = f'timeouts.idle = "{TUNNEL_IDLE_SECONDS}s"'
SERVER_TOML = f"""
[inbound]
connection_age = "2s"
application_idle = "{POOL_IDLE_SECONDS}s"
tunnel_idle = "{TUNNEL_IDLE_SECONDS}s"
"""
# The same age as the server's, so that either side may be the first to retire a connection.
CLIENT_TOML = f"""
[outbound]
pool_age = "2s"
pool_idle = "{POOL_IDLE_SECONDS}s"
tunnel_idle = "{TUNNEL_IDLE_SECONDS}s"
demand.idle = "{DEMAND_IDLE_SECONDS}s"
"""

# The server and the protocol of each service. Bursts have their own services, so that their pools become idle.
SERVICES = {
    "http": ("http", "http"),
    "grpc": ("grpc", "grpc"),
    "tcp": ("tcp", "tcp"),
    "websocket": ("websocket", "http"),
    "burst-http": ("http", "http"),
    "burst-grpc": ("grpc", "grpc"),
}
TCP_UPSTREAM = Upstream("tcp.shop", 80)
# One stream of each kind lasts the whole run, and one outlives the certificates that it began with.
STREAM_SECONDS = (math.inf, CERTIFICATE_SECONDS + 15, 7)
BURST_CLIENTS = 4


@dataclass(frozen=True)
class Client:
    """Makes an exchange after each pause, and opens a new session after `seconds`."""

    name: str
    session: traffic.Session
    seconds: float
    pauses: Iterator[float]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seconds", type=int, default=1800, help="duration of the run (default: %(default)s)")


def generate_burst_pauses(seed: int, barrier: threading.Barrier) -> Iterator[float]:
    """Yields the same pauses to each client of a burst: three exchanges, then about as long as an idle timeout."""
    random = Random(seed)
    while True:
        barrier.wait()
        timeout = random.choices([POOL_IDLE_SECONDS, DEMAND_IDLE_SECONDS, TUNNEL_IDLE_SECONDS], [10, 2, 1])[0]
        yield from (timeout + random.choice([random.uniform(-0.02, 0.02), random.uniform(-0.2, 1.2)]), 0, 0)


def create_clients(proxy: Proxy, http_port: int, seed: int, barriers: list[threading.Barrier]) -> list[Client]:
    port, bind = proxy.outbound, functools.partial
    tcp = bind(traffic.tcp_stream, proxy.upstreams[TCP_UPSTREAM])
    clients = [
        Client("HTTP/1 requests", bind(traffic.http_requests, port, "http.shop"), 20, itertools.repeat(0.1)),
        Client("HTTP/2 requests", bind(traffic.grpc_calls, port, "grpc.shop"), 20, itertools.repeat(0.1)),
        Client("TCP connections", tcp, 0, itertools.repeat(0.5)),
    ]
    streams: dict[str, traffic.Session] = {
        "event streams": bind(traffic.event_stream, port, "http.shop", http_port),
        "WebSockets": bind(traffic.websocket, port, "websocket.shop"),
        "gRPC streams": bind(traffic.grpc_stream, port, "grpc.shop"),
        "TCP streams": tcp,
    }
    for (name, session), seconds in itertools.product(streams.items(), STREAM_SECONDS):
        # Longer than the pools' idle timeout, which must not apply to an open stream.
        clients.append(Client(name, session, seconds, itertools.repeat(POOL_IDLE_SECONDS * 2.5)))
    bursts: dict[str, traffic.Session] = {
        "HTTP/1 bursts": bind(traffic.http_requests, port, "burst-http.shop"),
        "HTTP/2 bursts": bind(traffic.grpc_calls, port, "burst-grpc.shop"),
    }
    for name, session in bursts.items():
        barriers.append(threading.Barrier(BURST_CLIENTS))
        clients += [Client(name, session, 40, generate_burst_pauses(seed, barriers[-1])) for _ in range(BURST_CLIENTS)]
    return clients


class Load:
    """Runs each client in a thread, and counts its sessions, exchanges and failures."""

    def __init__(self, seed: int) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self.failures: list[str] = []
        self.stopped = threading.Event()
        self._seed = seed
        self._started = time.monotonic()
        self._lock = threading.Lock()

    def record_failure(self, name: str, problem: str) -> None:
        self._count(name, "failed")
        self.failures.append(f"at {time.monotonic() - self._started:.1f} s, {name}: {problem}")
        print(self.failures[-1], flush=True)

    def run_client(self, client: Client) -> None:
        random = Random(f"{self._seed}/{client.name}")
        while not self.stopped.is_set():
            opened = time.monotonic()
            try:
                with client.session() as exchange:
                    self._count(client.name, "sessions")
                    while not self._pause(client.pauses):
                        exchange(random.randbytes(random.choices([100, 40_000], [20, 1])[0]))
                        self._count(client.name, "exchanges")
                        if time.monotonic() - opened >= client.seconds:
                            break
            except Exception as error:
                age = time.monotonic() - opened
                self.record_failure(client.name, f"{' '.join(repr(error).split())} (session of {age:.1f} s)")
                self.stopped.wait(1)

    def _pause(self, pauses: Iterator[float]) -> bool:
        """Returns whether the run has ended."""
        try:
            return self.stopped.wait(next(pauses))
        except threading.BrokenBarrierError:
            return True

    def _count(self, name: str, what: str) -> None:
        with self._lock:
            self.counts[name, what] += 1


def start_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread


def start_mesh(mesh: Mesh, ports: dict[str, int]) -> Proxy:
    for region in ("eu", "us"):
        mesh.start_region(region, registry_toml=REGISTRY_TOML, gateway_toml=GATEWAY_TOML)
    mesh.peer("eu", "us")
    services = [Service(name, 80, ports[server], protocol) for name, (server, protocol) in SERVICES.items()]
    mesh.start_proxy("us", "server", "shop", services=services, extra_toml=SERVER_TOML)
    for name in SERVICES:
        mesh.export("us", f"{name}.shop")
    return mesh.start_proxy("eu", "client", "shop", upstreams=[TCP_UPSTREAM], extra_toml=CLIENT_TOML)


def try_session(session: traffic.Session) -> bool:
    try:
        with session() as exchange:
            exchange(b"ready")
    except Exception as error:
        raise ConnectionError(repr(error)) from error
    return True


def report_usage(mesh: Mesh, samples: dict[str, list[dict[str, int]]], seconds: int) -> list[str]:
    """Prints a row for each process, and returns the problems."""
    problems = []
    print(f"\n{'second -> last sixth':22}{''.join(f'{name:>18}' for name in TOLERANCES)}{'CPU s':>8}{'renewals':>10}")
    for daemon in mesh.daemons:
        row = f"{daemon.name:22}"
        for resource in TOLERANCES:
            first, last, has_grown = compare_sixths(resource, [sample[resource] for sample in samples[daemon.name]])
            row += f"{f'{first} -> {last}':>18}"
            if has_grown:
                problems.append(f"{daemon.name}: {resource} grew from {first} to {last}")
        row += f"{read_metric(daemon, 'process_cpu_seconds_total'):8.1f}"
        if not any(daemon is region.registry for region in mesh.regions.values()):
            renewals = read_metric(daemon, "isthmus_certificate_renewed_total")
            row += f"{renewals:10.0f}"
            if renewals < seconds // CERTIFICATE_SECONDS:
                problems.append(f"{daemon.name}: only {renewals:.0f} certificate renewals")
        print(row)
    return problems


def report_connections(mesh: Mesh, proxy: Proxy) -> list[str]:
    """Prints how many connections between the proxies were opened and closed again, and returns the problems."""
    problems, gateway = [], mesh.regions["us"].gateway
    print(f"\n{'connections to':22}{'opened':>10}{'replaced':>10}")
    for name in [name for name, (server, _) in SERVICES.items() if server in ("http", "grpc")]:
        opened = read_metric(gateway, "isthmus_gateway_tunnels_total", f'"{name}.shop')
        replaced = opened - read_metric(gateway, "isthmus_gateway_tunnels", f'"{name}.shop')
        print(f"{name + '.shop':22}{opened:10.0f}{replaced:10.0f}")
        if not replaced:
            problems.append(f"no connection to {name}.shop was replaced")
    for region in mesh.regions.values():
        opened = read_metric(region.registry, "isthmus_accepted_total", "api")
        replaced = opened - read_metric(region.registry, "isthmus_connections", "api")
        print(f"{region.registry.name:22}{opened:10.0f}{replaced:10.0f}")
    print(f"\nretries by the client's proxy: {read_metric(proxy, 'isthmus_outbound_retries_total'):.0f}")
    return problems


def run(args: argparse.Namespace) -> int:
    if args.seconds < CERTIFICATE_SECONDS:
        raise SetupError(f"--seconds must be at least {CERTIFICATE_SECONDS}, the lifetime of a certificate")
    ports = {kind: allocate_port() for kind in SERVERS}
    with Mesh(args.isthmus, args.directory) as mesh:
        proxy = start_mesh(mesh, ports)
        for kind, serve in SERVERS.items():
            start_thread(serve, ports[kind])
        barriers: list[threading.Barrier] = []
        clients = create_clients(proxy, ports["http"], args.seed, barriers)
        sessions = {client.name: client.session for client in clients}
        for name, session in sessions.items():
            wait_until(f"{name} work", functools.partial(try_session, session))

        load = Load(args.seed)
        threads = [start_thread(load.run_client, client) for client in clients]
        samples: dict[str, list[dict[str, int]]] = {daemon.name: [] for daemon in mesh.daemons}
        end = time.monotonic() + args.seconds
        while time.monotonic() < end:
            time.sleep(1)
            mesh.check_alive()
            for daemon in mesh.daemons:
                samples[daemon.name].append(sample_usage(daemon))
        load.stopped.set()
        for barrier in barriers:
            barrier.abort()
        end = time.monotonic() + 2 * traffic.TIMEOUT_SECONDS
        for client, thread in zip(clients, threads, strict=True):
            thread.join(max(0, end - time.monotonic()))
            if thread.is_alive():
                load.record_failure(client.name, "hung")

        columns = ("sessions", "exchanges", "failed")
        print(f"\n{'':22}{''.join(f'{column:>10}' for column in columns)}")
        for name in sessions:
            print(f"{name:22}{''.join(f'{load.counts[name, column]:10}' for column in columns)}")
        problems = report_usage(mesh, samples, args.seconds) + report_connections(mesh, proxy)
    print("".join(f"\nFAILED: {problem}" for problem in problems))
    print(f"{args.seconds} s: {len(load.failures)} failed requests and streams, {len(problems)} other problems")
    return 1 if load.failures or problems else 0
