"""First calls that need rules or mutual TLS, while the registry is down."""

import json

from differential.kubernetes.api import build_object
from differential.kubernetes.manifests import HTTP_PORT, STRICT
from differential.kubernetes.namespace import FAILED, Call, Namespace
from differential.mesh import run_program

# Private, but not in the pods' network.
OUTSIDE_ADDRESS = "10.99.0.1"
FIREWALL = """table ip firewall {
    counter direct {}
    chain input {
        type filter hook prerouting priority raw
        tcp dport 15006 drop
        iifname eth0 tcp dport 9000 counter name direct
    }
}"""


def run_in_network(space: Namespace, pod: str, command: str, stdin: str = "") -> str:
    return run_program("nsenter", f"--net={space.get_pod(pod).network_namespace}", *command.split(), input=stdin)


def add_routed_services(space: Namespace) -> None:
    """Sidecars of other namespaces usually get only a summary of such routes."""
    space.add_pod("far", sidecar=False)
    version = "networking.istio.io/v1"
    subsets = [{"name": "all", "labels": {"app": "web"}}, {"name": "some", "labels": {"version": "v2"}}]
    for name, to in (("all", {"subset": "all"}), ("some", {"subset": "some"}), ("port", {"port": {"number": 80}})):
        space.add_service(name, selector={"app": "web"}, ports=[HTTP_PORT, {"name": "http-unused", "port": 81}])
        space.create(build_object("DestinationRule", name, version, spec={"host": name, "subsets": subsets}))
        spec = {"hosts": [name], "http": [{"route": [{"destination": {"host": name, **to}}]}]}
        space.create(build_object("VirtualService", name, version, spec=spec))


def call_behind_firewalls(space: Namespace) -> None:
    """A STRICT pod and a host outside the cluster both drop the sidecar's port."""
    for pod in ("strict", "plain"):
        run_in_network(space, pod, "nft --file -", FIREWALL)
    run_in_network(space, "plain", f"ip address add {OUTSIDE_ADDRESS}/32 dev eth0")
    run_program("ip", "route", "add", OUTSIDE_ADDRESS, "via", space.get_pod("plain").address)

    space.expect("a host that drops 15006", Call(OUTSIDE_ADDRESS, 9000, "tcp"), {"plain"})
    space.expect("a STRICT pod that drops 15006", Call(space.get_pod("strict").address, 9000, "tcp"), {FAILED})
    for pod, is_expected in (("strict", False), ("plain", True)):
        counters = json.loads(run_in_network(space, pod, "nft --json list counter ip firewall direct"))
        if bool(packets := counters["nftables"][-1]["counter"]["packets"]) != is_expected:
            space.report(f"plain text to the pod {pod}", f"{packets} packets")
        run_in_network(space, pod, "nft delete table ip firewall")


def call_without_registry(space: Namespace) -> None:
    other = space.add_neighbor("other")
    add_routed_services(other)
    space.create(STRICT | {"spec": STRICT["spec"] | {"selector": {"matchLabels": {"app": "strict"}}}})
    pods = ("strict", "open", "plain", "known")
    for name in pods:
        space.add_service(name, selector={"app": name})
        space.add_pod(name, {"app": name}, sidecar=name != "plain")
    for name in pods:
        space.add_service(f"to-{name}", selector={"app": "open"})
        route = [{"destination": {"host": name, "port": {"number": 80}}}]
        spec = {"hosts": [f"to-{name}"], "http": [{"route": route}]}
        space.create(build_object("VirtualService", f"to-{name}", "networking.istio.io/v1", spec=spec))
    space.add_clients()
    addresses = {name: space.get_pod(name).address for name in pods}
    # Another sidecar waits for the Services, so that the client loads none of their endpoints.
    space.add_pod("witness", {"app": "none"})
    space.get_pod("witness")
    for name in pods:
        space.expect(f"{name} is registered", Call(f"to-{name}", count=3), {name}, client="witness")
    space.expect("far is registered", Call(f"port.{other.name}", 81, count=3), {"far"}, client="witness")
    space.expect("the last rule has arrived", Call("to-known"), {"known"})
    space.cluster.scale_registry(0)
    try:
        call_behind_firewalls(space)
        space.expect("a route to a subset with all pods", Call(f"all.{other.name}"), {"far"})
        space.expect("a route to a narrower subset", Call(f"some.{other.name}"), {FAILED})
        space.expect("a route to another port", Call(f"port.{other.name}", 81), {"far"})
        space.expect("a STRICT Service", Call("strict"), {"strict"})
        space.expect("a STRICT Service, TCP", Call("strict", 9000, "tcp"), {"strict"}, mtls=False)
        space.expect("a rule to a STRICT Service", Call("to-strict"), {"strict"})
        space.expect("a rule to a pod without a sidecar", Call("to-plain"), {"plain"})
        for name in ("strict", "open", "plain"):
            space.expect(f"the address of the pod {name}", Call(addresses[name], 8080), {name})
        space.expect("a STRICT pod's address, TCP", Call(addresses["strict"], 9000, "tcp"), {"strict"}, mtls=False)
        space.expect("a rule to a PERMISSIVE Service", Call("to-open"), {"open"}, mtls=False)
        space.expect_plain(Call("strict", 9000, "tcp", count=3), {FAILED})
    finally:
        other.remove_pods()
        space.cluster.scale_registry(1)
    space.expect("the registry is back", Call("to-open"), {"open"})
