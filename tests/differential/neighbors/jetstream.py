"""A NATS JetStream cluster in three regions, set up as in docs/guides/clustered-stores.md."""

import base64
import itertools
import json
import os
import socket
from typing import Any

from differential.checks import eventually, expect
from differential.mesh import Mesh, Process, Upstream, require_tools, run_program

REGIONS = ("eu", "us", "ap")
FIRST_USER = 4100
# NATS does not respond to some requests during an election.
REQUEST_TIMEOUT_SECONDS = 5


def format_route(region: str) -> str:
    return f"nats-0.{region}.nats-members.db.svc.clusterset.local:6222"


class Member:
    """A user, a loopback address and a table of capture rules stand in for its machine."""

    def __init__(self, mesh: Mesh, region: str) -> None:
        number = REGIONS.index(region)
        self.mesh, self.region, self.user, self.host = mesh, region, FIRST_USER + number, f"127.0.2.{number + 1}"
        self.directory = mesh.directory / f"{region}-store"
        self.directory.mkdir()
        os.chown(self.directory, self.user, -1)
        self.start_proxy()

    def start_proxy(self) -> None:
        toml = f'workload.hostname = "nats-0"\noutbound.capture = true\ninbound.listen = "{self.host}:15006"'
        for name, port, settings in (
            ("nats", 4222, ""),
            ("nats-members", 6222, "headless = true\npublish_not_ready = true"),
        ):
            toml += f"""
                [[service]]
                name = "{name}"
                port = {port}
                protocol = "tcp"
                app = "{self.host}:{port}"
                health = {{ kind = "exec", command = ["curl", "-fs", "http://{self.host}:8222/healthz"] }}
                {settings}"""
        self.mesh.cli(self.region, "accounts", "set", "db/nats", "--serves", "nats.db,nats-members.db")
        proxy = self.mesh.start_proxy(self.region, "nats", "db", extra_toml=toml)
        options = f"--user {self.user} --proxy-port {proxy.outbound} --dns-port {proxy.dns} --dry-run"
        rules = self.mesh.cli(self.region, "capture", "apply", *options.split())
        run_program("nft", "-f", "-", input=rules.replace("isthmus", f"isthmus_{self.region}"))
        self.mesh.export(self.region, "nats-members.db")

    def start(self) -> None:
        routes = ",".join(f"nats://{format_route(region)}" for region in REGIONS)
        command = f"""setpriv --reuid={self.user} nats-server --name {self.region} --addr {self.host} --http_port 8222
            --jetstream --store_dir . --cluster_name main --cluster nats://{self.host}:6222
            --cluster_advertise {format_route(self.region)} --routes {routes}"""
        self.process = Process(self.directory.with_suffix(".log"), *command.split(), cwd=self.directory)

    def stop(self) -> None:
        self.process.stop()

    def is_ready(self) -> bool:
        return "ready" in self.mesh.cli(self.region, "endpoints", "nats.db").split()


def request(port: int, subject: str, body: object) -> Any:
    payload, inbox = json.dumps(body), f"inbox.{os.urandom(8).hex()}"
    with socket.create_connection(("127.0.0.1", port), REQUEST_TIMEOUT_SECONDS) as client:
        client.sendall(
            f"CONNECT {{}}\r\nSUB {inbox} 1\r\nPUB {subject} {inbox} {len(payload)}\r\n{payload}\r\n".encode()
        )
        for line in (lines := client.makefile("rb")):
            if line.startswith(b"MSG"):
                return json.loads(lines.read(int(line.split()[-1])))
    raise ConnectionError("closed without a response")


def check_cluster(mesh: Mesh) -> None:
    def read_replicas() -> object:
        cluster = request(port, "$JS.API.STREAM.INFO.orders", {}).get("cluster", {})
        return [it["current"] for it in cluster.get("replicas", [])]

    def publish(when: str) -> None:
        eventually(f"ready members {when}", lambda: [it.is_ready() for it in members], [True] * 3)
        eventually(f"a write {when}", lambda: bool(request(port, "orders", when).get("seq")))
        eventually(f"replicas are current {when}", read_replicas, [True, True])

    require_tools("nats-server")
    for region in REGIONS:
        mesh.start_region(region)
    for pair in itertools.combinations(REGIONS, 2):
        mesh.peer(*pair)
    members, upstream = [Member(mesh, region) for region in REGIONS], Upstream("nats.db", 4222)
    port = mesh.start_proxy("eu", "web", "shop", upstreams=[upstream]).upstreams[upstream]
    members[0].start()
    eventually("the first member listens", lambda: socket.create_connection((members[0].host, 4222)).close(), None)
    expect("a member without a quorum is ready", members[0].is_ready(), False)
    for member in members[1:]:
        member.start()
    stream = {"name": "orders", "num_replicas": 3}
    eventually(
        "the error of a new stream", lambda: request(port, "$JS.API.STREAM.CREATE.orders", stream).get("error"), None
    )
    publish("at the start")
    members[1].stop()
    eventually("a write without one member", lambda: bool(request(port, "orders", "").get("seq")))
    for member in members:
        member.stop()
    eventually("the clients' service has ready endpoints", lambda: any(it.is_ready() for it in members), False)
    for member in members:
        member.start()
    publish("after a restart of all")
    first = request(port, "$JS.API.STREAM.MSG.GET.orders", {"seq": 1})["message"]["data"]
    expect("the first message", json.loads(base64.b64decode(first)), "at the start")
    for member in members:
        member.stop()
