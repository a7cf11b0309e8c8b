"""Two regions that serve `app.example.com`, below a root and a parent zone of their own, and a resolver."""

import http.client
import json
import re
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from differential.checks import eventually
from differential.mesh import Daemon, Mesh, Process, run_program, try_program

ZONE, SERVICE, TTL = "app.example.com", "public-isthmus-dns.shop", 5
SHOP = f"shop.{ZONE}"
ROOT, PARENT, RESOLVER = "127.53.0.1", "127.53.0.2", "127.53.0.3"
NAME_SERVERS = {"eu": "127.53.1.1", "us": "127.53.2.1"}
# The second node of `eu`. The parent does not name it.
SECOND_NODE = "127.53.1.2"
INGRESSES = {"eu": "127.80.1.1", "us": "127.80.2.1"}
LOAD_BALANCER, LOAD_BALANCER_ADDRESS = "lb.cloud.example", "127.80.3.1"


@dataclass
class Response:
    """What dig prints. Each record is `name ttl type data`."""

    status: str
    flags: set[str]
    sections: dict[str, list[str]]
    text: str

    @property
    def data(self) -> list[str]:
        return sorted(record.split(" ", 3)[3] for record in self.sections.get("ANSWER", []))


def dig(server: str, *arguments: str) -> Response:
    text = try_program("dig", f"@{server}", "+time=3", "+tries=2", *arguments).stdout
    header = re.search(r"status: (\w+).*\n;; flags:([a-z ]*);", text)
    sections = {
        name: [" ".join(word for word in line.split() if word != "IN") for line in body.splitlines()]
        for name, body in re.findall(r";; (\w+) SECTION:\n((?:.+\n)+)", text)
    }
    return Response(header[1] if header else "none", set(header[2].split()) if header else set(), sections, text)


def visit(host: str) -> str:
    """Resolves `host` through Unbound, sends a request, and returns the address that responded."""
    addresses = [it for it in dig(RESOLVER, host).data if it[0].isdigit()]
    if not addresses:
        raise OSError(f"{host} has no address")
    with closing(http.client.HTTPConnection(addresses[0], 80, timeout=2)) as connection:
        connection.request("GET", "/", headers={"Host": host})
        if (status := connection.getresponse().status) != 302:
            raise OSError(f"status {status}")
    return addresses[0]


def build_object(version: str, kind: str, name: str, **spec: object) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": "shop"}, "spec": spec}


def build_gateway(name: str, *hosts: str) -> list[dict[str, Any]]:
    """A Gateway that redirects all requests, so that it needs no backend."""
    version, listener = "gateway.networking.k8s.io/v1", {"name": "http", "port": 80, "protocol": "HTTP"}
    rule = {"filters": [{"type": "RequestRedirect", "requestRedirect": {"hostname": "elsewhere.example"}}]}
    return [
        build_object(version, "Gateway", name, gatewayClassName="isthmus", listeners=[listener]),
        build_object(version, "HTTPRoute", name, parentRefs=[{"name": name}], hostnames=hosts, rules=[rule]),
    ]


def format_public_dns(listen: str) -> str:
    servers = [f"ns-{region}.{ZONE}={address}" for region, address in NAME_SERVERS.items()]
    return f"""[public_dns]
        listen = "{listen}:53"
        zone = "{ZONE}"
        name_servers = {json.dumps(servers)}
        services = ["{SERVICE}", "named-isthmus-dns.shop"]
        """


class Site(Mesh):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.ingresses: dict[str, Daemon] = {}
        self.other_nodes: list[Daemon] = []
        self.parent: Daemon | None = None

    def start(self) -> None:
        """Follows docs/guides/public-dns.md."""
        (self.directory / "resolv.conf").write_text(f"nameserver {RESOLVER}\n")
        run_program("mount", "--bind", self.directory / "resolv.conf", "/etc/resolv.conf")
        for region, address in NAME_SERVERS.items():
            self.start_region(region, registry_toml=format_public_dns(address))
            self.apply(region, build_gateway("public", SHOP, f"a.b.{ZONE}", f"*.any.{ZONE}", "www.example.com"))
            self.ingresses[region] = self.serve_gateway(region, "public", INGRESSES[region], INGRESSES[region])
        self.other_nodes = [self.join_node("eu", 2, format_public_dns(SECOND_NODE))[0], self.join_node("eu", 3)[0]]
        self.peer("eu", "us")
        for region, peer in (("eu", "us"), ("us", "eu")):
            self.cli(region, "export", SERVICE, "--to", peer)

        records = f"example.com. NS ns.example.com.\nns.example.com. A {PARENT}\n"
        self.start_nsd("root", ROOT, ".", f"{records}{LOAD_BALANCER}. A {LOAD_BALANCER_ADDRESS}")
        self.delegate(self.cli("eu", "public-dns"))
        self._start_unbound()
        for region, address in NAME_SERVERS.items():
            self.wait_for(address, SHOP, INGRESSES[region])

    def serve_gateway(self, region: str, name: str, bind: str, public: str) -> Daemon:
        table = f'[ingress]\ngateway = "{name}"\nbind = "{bind}"\npublic_addresses = ["{public}"]'
        return self.start_ingress(region, name, "shop", table)

    def set_policy(self, **spec: object) -> None:
        for region in NAME_SERVERS:
            policy = build_object("isthmus.dev/v1", "FailoverPolicy", "users", service=SERVICE.split(".")[0], **spec)
            self.apply(region, [policy])

    def wait_for(self, server: str, name: str, *data: str) -> None:
        eventually(f"{name} at {server}", lambda: dig(server, name).data, sorted(data))

    def delegate(self, records: str) -> None:
        """Replaces the parent zone."""
        if self.parent:
            self.kill(self.parent)
        self.parent = self.start_nsd("parent", PARENT, "example.com.", f"www CNAME {SHOP}.\n{records}")

    def start_nsd(self, name: str, address: str, origin: str, records: str) -> Daemon:
        own, file = f"ns.{origin.lstrip('.')}", self.directory / f"{name}.zone"
        file.write_text(f"$TTL 60\n@ SOA {own} {own} 1 60 60 60 1\n@ NS {own}\n{own} A {address}\n{records}\n")
        unused = "".join(f'  {key}: ""\n' for key in ("username", "database", "pidfile", "zonelistfile", "xfrdfile"))
        config = (
            f"server:\n  ip-address: {address}\n  reuseport: no\n  rrl-ratelimit: 0\n"
            f"  xfrdir: {self.directory}\n{unused}"
            f'remote-control:\n  control-enable: no\nzone:\n  name: "{origin}"\n  zonefile: {file}\n'
        )
        # NSD forks, and its children end with this PID namespace.
        command = ["unshare", "--pid", "--fork", "--kill-child", "nsd", "-d", "-c"]
        eventually(f"{address} is free", lambda: dig(address, origin, "SOA").status, "none")
        return self.start_server(name, address, origin, config, *command)

    def start_server(self, name: str, address: str, origin: str, config: str, *command: object) -> Daemon:
        """Adds the path of `config` to `command`, and waits until the server responds for `origin`."""
        file = self.directory / f"{name}.conf"
        file.write_text(config)
        process = Process(file.with_suffix(".log"), *command, file)
        self.daemons.append(daemon := Daemon(name, process, file, process.log, 0, 0))
        process.wait_ready(lambda: dig(address, origin, "SOA").status == "NOERROR")
        return daemon

    def _start_unbound(self) -> None:
        """Strict QNAME minimization and mixed case make it fail on a server that gets either wrong."""
        hints = self.directory / "root.hints"
        hints.write_text(f". 3600 NS ns.\nns. 3600 A {ROOT}\n")
        config = f"""server:
            interface: {RESOLVER}
            root-hints: {hints}
            username: ""
            chroot: ""
            pidfile: ""
            use-syslog: no
            module-config: iterator
            do-ip6: no
            do-not-query-localhost: no
            qname-minimisation-strict: yes
            use-caps-for-id: yes
            """
        self.start_server("unbound", RESOLVER, "example.com", config, "unbound", "-d", "-c")
