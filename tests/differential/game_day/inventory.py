"""What the deployment consists of. Its setup, the faults and the judge's idea of redundancy all follow from this."""

from dataclasses import dataclass
from typing import NamedTuple

API, RAFT, FEDERATION, INBOUND, TUNNELS, HEALTH, HTTPS, DNS = 15012, 15013, 15016, 15006, 15443, 15021, 443, 53

REGIONS = ("eu", "us", "ap")
INTERNET = "internet"
NETWORKS = {"eu": "10.1.0", "us": "10.2.0", "ap": "10.3.0", INTERNET: "203.0.113"}
# The only ports of a region that other networks can reach.
PUBLIC_PORTS = (FEDERATION, TUNNELS, HTTPS, HEALTH)
DAEMONS = ("registry", "gateway", "proxy", "ingress", "egress-gateway")

# Names outside the mesh: the load balancer in front of all ingresses, one ingress, and somebody else's server.
SITE, EU_SITE, PARTNER = "shop.example", "eu.shop.example", "partner.example"
PUBLIC_NAMES = {SITE: "edge", EU_SITE: "eu-ingress", PARTNER: "partner"}
# Every call to this service must be denied.
FORBIDDEN_SERVICE = "admin.shop"


class Port(NamedTuple):
    service: str
    number: int
    protocol: str
    app: int
    health: str = "tcp"


class Probe(NamedTuple):
    """A call that a client repeats. `kind` is a key of `PROBES` in programs/client.py."""

    kind: str
    target: str
    per_second: float = 1


@dataclass(frozen=True)
class Role:
    """`units` are the processes on a machine of this role. `calls` are the services that its application needs."""

    name: str
    units: tuple[str, ...] = ()
    account: str = ""
    ports: tuple[Port, ...] = ()
    calls: tuple[str, ...] = ()
    probes: tuple[Probe, ...] = ()

    @property
    def namespace(self) -> str:
        return self.account.partition("/")[0]

    @property
    def services(self) -> list[str]:
        return sorted({f"{port.service}.{self.namespace}" for port in self.ports})

    @property
    def targets(self) -> list[str]:
        return sorted({*self.calls, *(probe.target for probe in self.probes if probe.kind != "lookup")})

    @property
    def daemon(self) -> str:
        return next((unit for unit in self.units if unit in DAEMONS), "")


def http_ports(service: str) -> tuple[Port, ...]:
    """Requests and WebSockets."""
    return Port(service, 80, "http", 8080, "http"), Port(service, 81, "http", 8081, "none")


ADMIN_PORT = Port("admin", 80, "http", 8080, "http")

OPERATOR = Role("operator")
REGISTRY = Role("registry", ("registry",))
GATEWAY = Role("gateway", ("gateway",), "isthmus-system/gateway")
BALANCER = Role("balancer", ("haproxy",))
INGRESS = Role("ingress", ("ingress",), "shop/public-isthmus", calls=("web.shop",))
EGRESS = Role("egress", ("egress-gateway",), "isthmus-egress/egress-gateway")

WEB = Role("web", ("proxy", "app"), "shop/web", (*http_ports("web"), ADMIN_PORT), calls=("pay.shop",))
PAY = Role("pay", ("proxy", "app"), "shop/pay", (Port("pay", 90, "grpc", 9090), ADMIN_PORT), calls=("db.shop",))
PRIMARY = Role("primary", ("proxy", "postgres"), "shop/db", (Port("db", 5432, "tcp", 5432),))
STANDBY = Role("standby", ("proxy", "postgres"), "shop/standby", (Port("standby", 5432, "tcp", 5432),), ("db.shop",))
BLOG = Role("blog", ("proxy", "app"), "news/blog", http_ports("blog"))

SHOPPING = (Probe("get", "web.shop"), Probe("order", "web.shop"), Probe("chat", "web.shop"))
SHOPPER = Role("shopper", ("proxy", "client"), "shop/shopper", probes=SHOPPING)
CLERK = Role(
    "clerk",
    ("proxy", "client"),
    "shop/clerk",
    probes=(
        *SHOPPING,
        Probe("query", "standby.shop"),
        Probe("newly-forbidden", FORBIDDEN_SERVICE, 2),
        Probe("lookup", "web.shop", 4),
        Probe("lookup", "blog.news.svc.clusterset.local", 4),
        Probe("lookup", PARTNER, 8),
    ),
)
READER = Role(
    "reader",
    ("proxy", "client"),
    "news/reader",
    probes=(
        *(Probe(kind, target) for kind in ("get", "chat") for target in ("blog.news", PARTNER)),
        Probe("forbidden", FORBIDDEN_SERVICE),
    ),
)
VISITOR = Role("visitor", ("client",), probes=(Probe("order", SITE), Probe("get", EU_SITE), Probe("chat", EU_SITE)))
EDGE = Role("edge", ("haproxy",))


@dataclass(frozen=True)
class Host:
    name: str
    region: str
    role: Role
    zone: str = "a"

    @property
    def processes(self) -> list[Program]:
        return [Program(self.name, unit) for unit in self.role.units]

    @property
    def daemon(self) -> Program:
        return Program(self.name, self.role.daemon)


HOSTS = {
    host.name: host
    for host in (
        *(Host(f"{region}-operator", region, OPERATOR) for region in REGIONS),
        Host("eu-registry-1", "eu", REGISTRY, "a"),
        Host("eu-registry-2", "eu", REGISTRY, "b"),
        Host("eu-registry-3", "eu", REGISTRY, "c"),
        Host("eu-balancer", "eu", BALANCER),
        Host("eu-gateway-1", "eu", GATEWAY),
        Host("eu-gateway-2", "eu", GATEWAY),
        Host("eu-ingress", "eu", INGRESS),
        Host("eu-egress", "eu", EGRESS),
        Host("eu-web-1", "eu", WEB),
        Host("eu-web-2", "eu", WEB),
        Host("eu-pay", "eu", PAY),
        Host("eu-db", "eu", PRIMARY),
        Host("eu-clerk", "eu", CLERK),
        Host("eu-reader", "eu", READER),
        Host("us-registry", "us", REGISTRY),
        Host("us-gateway", "us", GATEWAY),
        Host("us-ingress", "us", INGRESS),
        Host("us-web", "us", WEB),
        Host("us-pay", "us", PAY),
        Host("us-db", "us", STANDBY),
        Host("ap-registry", "ap", REGISTRY),
        Host("ap-gateway", "ap", GATEWAY),
        Host("ap-blog", "ap", BLOG),
        Host("ap-shopper", "ap", SHOPPER),
        Host("edge", INTERNET, EDGE),
        Host("partner", INTERNET, Role("partner", ("app",))),
        Host("visitor", INTERNET, VISITOR),
    )
}
GUARDED_REGIONS = sorted({host.region for host in HOSTS.values() if FORBIDDEN_SERVICE in host.role.services})


def find_hosts(role: Role, region: str | None = None) -> list[Host]:
    return [host for host in HOSTS.values() if host.role is role and region in (None, host.region)]


def find_agents(region: str | None = None) -> list[Host]:
    """The machines whose daemon is a client of the registry."""
    return [host for host in HOSTS.values() if host.role.account and region in (None, host.region)]


class Program(NamedTuple):
    host: str
    unit: str

    def __str__(self) -> str:
        return f"{self.host}.{self.unit}"


class Link(NamedTuple):
    """The connections that one machine opens to a port of another."""

    source: str
    target: str
    port: int


class Name(NamedTuple):
    """A service's name, which is live until an operator removes it."""

    service: str


Part = Program | Link | Name
