"""First calls that need rules or mutual TLS, while the registry is down."""

from differential.kubernetes.api import build_object
from differential.kubernetes.manifests import STRICT
from differential.kubernetes.namespace import FAILED, Call, Namespace


def call_without_registry(space: Namespace) -> None:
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
    space.expect("the last rule has arrived", Call("to-known"), {"known"})
    space.cluster.scale_registry(0)
    try:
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
        space.cluster.scale_registry(1)
    space.expect("the registry is back", Call("to-open"), {"open"})
