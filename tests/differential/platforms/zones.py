"""Zones whose names are not DNS labels."""

from functools import partial
from pathlib import Path

from differential.checks import call, eventually, expect
from differential.mesh import Mesh, Proxy, Service
from differential.servers import BackgroundServer, HttpHandler

# They would be the same zone if case or separators were dropped.
NEAR, FAR = "US-ASHBURN-AD-1", "us_ashburn.ad-1"


def start_endpoint(mesh: Mesh, name: str, zone: str) -> None:
    class ZoneHandler(HttpHandler):
        def do_GET(self) -> None:
            self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(zone)}\r\n\r\n{zone}".encode())

    service = Service("pay", 80, BackgroundServer(ZoneHandler).port)
    mesh.start_proxy("eu", name, "shop", account="pay", services=[service], extra_toml=f'zone = "{zone}"')


def list_serving_zones(client: Proxy) -> set[str]:
    return {call(client, "http://pay.shop/")[1] for _ in range(20)}


def check_zones(mesh: Mesh, previous: Path | None) -> None:
    near = f'zone = "{NEAR}"'
    mesh.start_region("eu", registry_toml=f"node.{near}", gateway_toml=near)
    start_endpoint(mesh, "near", NEAR)
    start_endpoint(mesh, "far", FAR)
    serving = partial(list_serving_zones, mesh.start_proxy("eu", "web", "shop", extra_toml=near))
    eventually("a client stays in its zone", serving, {NEAR})
    for zone, is_known in (FAR, True), (NEAR.lower(), False):
        code = mesh.try_cli("eu", "what-if", "--region=eu", f"--zone={zone}", "down").returncode
        expect(f"what-if knows {zone}", code in (0, 1), is_known)

    current, mesh.isthmus = mesh.isthmus, previous or mesh.isthmus
    mesh.start_region("us")
    remote = mesh.start_proxy("us", "web", "shop")
    mesh.isthmus = current
    mesh.peer("eu", "us")
    mesh.export("eu", "pay.shop")
    eventually("a peer reaches both zones", lambda: list_serving_zones(remote), {NEAR, FAR})

    setting = {"distribute": [{"from": f"eu/{NEAR}/*", "to": {f"eu/{FAR}/*": 100}}]}
    rule = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "DestinationRule",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"host": "pay", "trafficPolicy": {"loadBalancer": {"localityLbSetting": setting}}},
    }
    mesh.apply("eu", [rule])
    eventually("a rule names both zones", serving, {FAR})
    mesh.cli(
        "eu", "drill", "evacuate", "--region=eu", f"--zone={FAR}", "--for=10m", "--no-guards", "--force", "--detach"
    )
    eventually("a drill names a zone", serving, {NEAR})
    eventually("the peer follows it", lambda: list_serving_zones(remote), {NEAR})
