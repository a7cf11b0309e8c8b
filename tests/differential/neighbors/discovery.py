"""How clients find gateways and services."""

import subprocess

from differential.checks import call, eventually, expect, list_findings
from differential.consul_api.lab import Application
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, Service, Upstream, allocate_port, fetch_page, run_program
from differential.neighbors.resolver import GATEWAY_HOST, Resolver
from differential.neighbors.workloads import start_peers, start_server

CAPTURED_USER = 4000


def check_gateway_name(mesh: Mesh) -> None:
    """The service is TCP, so each request needs a new connection to the gateway."""
    port, upstream = allocate_port(), Upstream("pay.shop", 80)
    start_peers(mesh, f'listen = "127.0.0.1:{port}"\nadvertise = "{GATEWAY_HOST}:{port}"')
    mesh.start_proxy("us", "pay", "shop", services=[Service("pay", 80, Application("pay").port, "tcp")])
    mesh.export("us", "pay.shop")
    web = mesh.start_proxy("eu", "web", "shop", upstreams=[upstream])

    def connects() -> bool:
        return all(fetch_page(web.upstreams[upstream], "/") == (200, "pay") for _ in range(3))

    eventually("connections with slow DNS", connects)
    Resolver.is_down = True
    # More queries than one lookup sends, so that one has failed.
    eventually("connections without DNS", lambda: connects() and Resolver.dropped > 10 and connects())


def check_bare_name(mesh: Mesh) -> None:
    start_peers(mesh)
    start_server(mesh, "pay", "us")
    mesh.export("us", "pay.shop")
    mesh.capture(mesh.start_proxy("eu", "web", "shop", extra_toml="outbound.capture = true"), CAPTURED_USER)

    def fetch(host: str) -> tuple[int, bytes]:
        command = ["curl", "--silent", "--max-time", str(SETUP_TIMEOUT_SECONDS), f"http://{host}/"]
        # `user=` would fork this process, which has gRPC's threads.
        done = subprocess.run(["setpriv", f"--reuid={CAPTURED_USER}", *command], capture_output=True)
        return done.returncode, done.stdout

    eventually("curl http://pay/", lambda: fetch("pay"), (0, b"pay"))
    expect("curl's exit code for an unknown name", fetch("unknown")[0], 6)


def check_cluster_without_gateway(mesh: Mesh) -> None:
    start_peers(mesh)
    start_server(mesh, "blog")
    start_server(mesh, "pay", extra_toml='cluster = "annex"')
    mesh.export("eu", "blog.shop")
    expect("findings before the export", list_findings(mesh, "no-gateway"), [])
    mesh.export("eu", "pay.shop")
    eventually(
        "findings that name the cluster", lambda: ["annex" in it for it in list_findings(mesh, "no-gateway")], [True]
    )
    mesh.start_gateway("eu", "annex-gateway", 'cluster = "annex"')
    eventually("findings with a gateway", lambda: list_findings(mesh, "no-gateway"), [])


def check_unready_members(mesh: Mesh) -> None:
    mesh.start_region("eu")
    mesh.cli("eu", "accounts", "set", "shop/nats", "--serves", "nats.shop,members.shop")
    application = Application("nats-0")
    application.health = 503
    toml = 'workload.hostname = "nats-0"'
    for name, port, setting in (("nats", 4222, ""), ("members", 6222, "publish_not_ready = true")):
        toml += f"""
            [[service]]
            name = "{name}"
            port = {port}
            protocol = "http"
            app = "127.0.0.1:{application.port}"
            headless = true
            health = {{ kind = "http", path = "/health" }}
            {setting}"""
    web = mesh.start_proxy("eu", "web", "shop")

    def resolve(service: str) -> str:
        return run_program(
            "dig", "+short", "@127.0.0.1", "-p", str(web.dns), f"nats-0.eu.{service}.shop.svc.clusterset.local"
        )

    mesh.start_proxy("eu", "nats", "shop", extra_toml=toml)
    eventually("the unready member resolves", lambda: bool(resolve("members")))
    eventually("a call to it", lambda: call(web, "http://members.shop:6222/"), (200, "nats-0"))
    expect("the addresses of its other service", resolve("nats"), "")
    expect("its other service is unhealthy", "unhealthy" in mesh.cli("eu", "endpoints", "nats.shop").split(), True)
    application.health = 200
    eventually("both resolve when it is healthy", lambda: bool(resolve("nats") and resolve("members")))
