"""Derives from the inventory which parts a call can use, and what is left when some of them are broken."""

from collections.abc import Set
from functools import cache
from itertools import permutations

from differential.game_day import inventory as inv
from differential.game_day.inventory import HOSTS, Host, Link, Name, Part, find_agents, find_hosts

# All the parts on one way from a caller to a server.
Route = frozenset[Part]


def follow(source: Host, *hops: tuple[Host, int]) -> Route:
    parts: set[Part] = set(source.processes)
    for host, port in hops:
        parts |= {Link(source.name, host.name, port), *host.processes}
        source = host
    return frozenset(parts)


def find_routes_to_server(caller: Host, server: Host) -> list[Route]:
    if caller.region == server.region:
        return [follow(caller, (server, inv.INBOUND))]

    balancer = [(host, inv.TUNNELS) for host in find_hosts(inv.BALANCER, server.region)]
    gateways = find_hosts(inv.GATEWAY, server.region)
    return [follow(caller, *balancer, (gateway, inv.TUNNELS), (server, inv.INBOUND)) for gateway in gateways]


@cache
def find_routes(caller: str, target: str, is_lookup: bool = False) -> list[Route]:
    source, partner = HOSTS[caller], HOSTS["partner"]
    if is_lookup:
        name = Name(target.partition(".svc")[0])
        return [follow(source, (partner, inv.DNS)) if target in inv.PUBLIC_NAMES else follow(source) | {name}]

    if target == inv.PARTNER:
        return [
            follow(source, (egress, inv.INBOUND), (partner, 80)) | follow(egress, (partner, inv.DNS))
            for egress in find_hosts(inv.EGRESS, source.region)
        ]

    if target in inv.PUBLIC_NAMES:
        front = HOSTS[inv.PUBLIC_NAMES[target]]
        entry = follow(source, (front, inv.HTTPS))
        if front.role is inv.INGRESS:
            return [entry | rest for rest in find_routes(front.name, "web.shop")]
        return [
            entry | follow(front, (ingress, inv.HTTPS)) | follow(front, (ingress, inv.HEALTH)) | rest
            for ingress in find_hosts(inv.INGRESS)
            for rest in find_routes(ingress.name, "web.shop")
        ]

    servers = [host for host in HOSTS.values() if target in host.role.services]
    return [route for server in servers for route in find_routes_to_server(source, server)]


@cache
def list_links() -> list[Link]:
    """Every port that one machine uses on another."""
    routes = [route for host in HOSTS.values() for to in host.role.targets for route in find_routes(host.name, to)]
    links = {part for route in routes for part in route if isinstance(part, Link)}

    for a, b in permutations(find_hosts(inv.REGISTRY), 2):
        links.add(Link(a.name, b.name, inv.RAFT if a.region == b.region else inv.FEDERATION))
    for agent in find_agents() + find_hosts(inv.OPERATOR):
        links |= {Link(agent.name, node.name, inv.API) for node in find_hosts(inv.REGISTRY, agent.region)}
        if any(probe.target == inv.PARTNER for probe in agent.role.probes):
            links.add(Link(agent.name, "partner", inv.DNS))
    return sorted(links)


def find_majority(region: str, broken: Set[Part]) -> set[str]:
    """The nodes that could be part of a quorum."""
    nodes = find_hosts(inv.REGISTRY, region)
    running = [node.name for node in nodes if node.daemon not in broken]

    def count_reachable(a: str) -> int:
        return sum(broken.isdisjoint({Link(a, b, inv.RAFT), Link(b, a, inv.RAFT)}) for b in running)

    return {node for node in running if count_reachable(node) > len(nodes) / 2}


def reaches_majority(host: Host, broken: Set[Part]) -> bool:
    nodes = find_majority(host.region, broken)
    return host.daemon not in broken and any(Link(host.name, node, inv.API) not in broken for node in nodes)


def find_unregistered(broken: Set[Part]) -> set[str]:
    """The machines that a working registry must take for dead. One that nobody reaches must remove nobody."""
    lost: set[str] = set()
    for region in inv.REGIONS:
        agents = find_agents(region)
        cut_off = {host.name for host in agents if not reaches_majority(host, broken)}
        if len(cut_off) < len(agents):
            lost |= cut_off
    return lost


def has_redundancy(routes: list[Route], broken: Set[Part]) -> bool:
    unregistered = find_unregistered(broken)

    def works(part: Part) -> bool:
        if not isinstance(part, Link) or part.port not in (inv.INBOUND, inv.TUNNELS):
            return part not in broken
        return part not in broken and part.target not in unregistered

    return any(all(map(works, route)) for route in routes)


def can_order(caller: Host, target: str, broken: Set[Part]) -> bool:
    """Whether the caller reaches a server that reaches all that an order needs."""
    if target in inv.PUBLIC_NAMES:
        return any(can_order(ingress, "web.shop", broken) for ingress in find_hosts(inv.INGRESS))
    return any(
        has_redundancy(find_routes_to_server(caller, server), broken)
        and all(can_order(server, to, broken) for to in server.role.calls)
        for server in HOSTS.values()
        if target in server.role.services
    )
