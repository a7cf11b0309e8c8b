"""HAProxy as a load balancer that terminates TCP and closes connections without data, as EKS's default does."""

import re
import socket
import threading
import time
from functools import partial

from differential.checks import call, eventually, expect
from differential.mesh import SETUP_TIMEOUT_SECONDS, Daemon, Mesh, Service, Upstream, allocate_port, run_program
from differential.servers import BackgroundServer, HttpHandler, serve_tcp

DEFAULT_IDLE_SECONDS = 60
ANNOTATION = "service.beta.kubernetes.io/aws-load-balancer-connection-idle-timeout"
# Logs how each connection ended. `cD` and `sD` are idle timeouts.
CONFIG = """listen balancer
    bind 127.0.0.1:{front}
    log stdout format raw daemon
    log-format "ended %ts"
    timeout connect 60s
    timeout client {seconds}s
    timeout server {seconds}s
    server target 127.0.0.1:{back}
"""


def start_balancer(mesh: Mesh, name: str, back: int, seconds: int) -> Daemon:
    front = allocate_port()
    config = CONFIG.format(front=front, back=back, seconds=seconds)
    return mesh.start_program(f"{name}.cfg", front, config, "haproxy", "-n", 100, "-f")


def start_balanced_region(mesh: Mesh, name: str, gateway_seconds: int) -> list[Daemon]:
    """Exports `db.<name>` and `web.<name>` to `eu`. Returns the load balancers of the gateway and of federation."""
    gateway_port, federation_port, echo_port = allocate_port(), allocate_port(), allocate_port()
    gateway = start_balancer(mesh, f"{name}-gateway-balancer", gateway_port, gateway_seconds)
    federation = start_balancer(mesh, f"{name}-federation-balancer", federation_port, DEFAULT_IDLE_SECONDS)
    mesh.start_region(
        name,
        gateway_toml=f'listen = "127.0.0.1:{gateway_port}"\nadvertise = "127.0.0.1:{gateway.admin}"',
        registry_toml=f'listen.federation = "127.0.0.1:{federation_port}"\n'
        f'advertise.federation = "127.0.0.1:{federation.admin}"',
    )
    threading.Thread(target=serve_tcp, args=(echo_port,), daemon=True).start()
    services = [Service("db", 5432, echo_port, "tcp"), Service("web", 80, BackgroundServer(HttpHandler).port)]
    mesh.start_proxy(name, "db", name, services=services)
    mesh.peer(name, "eu")
    for service in services:
        mesh.export(name, f"{service.name}.{name}")
    return [gateway, federation]


def is_open(connection: socket.socket) -> bool:
    try:
        connection.sendall(b"?")
        return connection.recv(1) == b"?"
    except ConnectionError:
        return False


def check_idle_connections(mesh: Mesh) -> None:
    """The region `chart` has the timeout that the chart asks for, and `plain` the provider's default."""
    asked = re.search(rf'"{ANNOTATION}":"(\d+)"', run_program(mesh.isthmus, "install", "--region=eu"))
    timeouts = {"plain": DEFAULT_IDLE_SECONDS, "chart": int(asked[1]) if asked else DEFAULT_IDLE_SECONDS}
    mesh.start_region("eu")
    balancers = {name: start_balanced_region(mesh, name, seconds) for name, seconds in timeouts.items()}
    client = mesh.start_proxy("eu", "client", "shop", upstreams=[Upstream(f"db.{name}", 5432) for name in timeouts])
    connections: dict[str, socket.socket] = {}

    def connect(name: str) -> bool:
        address = ("127.0.0.1", client.upstreams[Upstream(f"db.{name}", 5432)])
        connections[name] = socket.create_connection(address, SETUP_TIMEOUT_SECONDS)
        return is_open(connections[name]) and call(client, f"http://web.{name}/")[0] == 200

    for name in timeouts:
        eventually(f"{name} responds", partial(connect, name))
    time.sleep(DEFAULT_IDLE_SECONDS + 10)

    # HTTP and federation send pings, so only the TCP connection depends on the timeout.
    for name, closed in ("plain", 1), ("chart", 0):
        expect(f"{name}: the TCP connection is open", is_open(connections[name]), not closed)
        expect(f"{name}: HTTP", call(client, f"http://web.{name}/")[0], 200)
        counts = [len(re.findall("ended [cs]D", balancer.log.read_text())) for balancer in balancers[name]]
        expect(f"{name}: timeouts at the gateway and in federation", counts, [closed, 0])
