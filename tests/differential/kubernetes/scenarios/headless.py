"""Headless Services and the names of their pods."""

from differential.kubernetes.manifests import APPLICATION, build_stateful_set, build_template
from differential.kubernetes.namespace import FAILED, Call, Namespace, lookup

WEB = Call("web", 8080)
PORTS = [{"name": "http", "port": 8080}, {"name": "tcp", "port": 9000}]


def call_headless(space: Namespace) -> None:
    space.add_service(clusterIP="None", ports=PORTS)
    space.add_pod("a")
    space.add_pod("b")
    space.add_clients()
    space.compare("requests", WEB, {"a", "b"})
    space.compare("addresses", lookup("web"), space.get_addresses("a", "b"))
    space.add_pod("plain", sidecar=False)
    space.compare("a pod without a sidecar joins", lookup("web"), space.get_addresses("a", "b", "plain"))
    space.set_ready("b", False)
    space.compare("a pod is not ready", Call("web", 9000, "tcp"), {"a", "plain"})


def publish_unready_addresses(space: Namespace) -> None:
    """Members of a cluster find each other before any of them is ready."""
    space.add_service(clusterIP="None", ports=PORTS, publishNotReadyAddresses=True)
    space.add_service("virtual", selector={"app": "web"}, publishNotReadyAddresses=True)
    template = build_template({"app": "web"}, container={"command": [*APPLICATION, "--unready"]})
    space.create(build_stateful_set("web", 2, template))
    space.add_clients()
    space.compare("with a cluster IP", Call("virtual"), {"web-0", "web-1"})
    space.compare("addresses", lookup("web"), space.get_addresses("web-0", "web-1"))
    space.compare("a pod's name", Call("web-1.web", 8080, count=3), {"web-1"})


def resolve_many_addresses(space: Namespace) -> None:
    meshed, plain = [f"meshed-{n}" for n in range(17)], [f"plain-{n}" for n in range(3)]
    space.add_service(clusterIP="None", ports=PORTS)
    space.add_clients()
    for name in meshed + plain:
        space.add_pod(name, sidecar=name in meshed, probe=None)
    space.compare("20 addresses", lookup("web"), space.get_addresses(*meshed, *plain))


def call_stateful_set(space: Namespace) -> None:
    space.add_service(clusterIP="None", ports=PORTS)
    space.create(build_stateful_set("web", 2, build_template({"app": "web"})))
    space.add_clients()
    first = Call(f"web-0.web.{space.name}.svc.cluster.local", 8080, count=5)
    space.compare("a pod's full name", first, {"web-0"})
    space.compare("a pod's short name, TCP", Call("web-1.web", 9000, "tcp", count=5), {"web-1"})
    space.compare("a pod that does not exist", lookup("web-2.web"), {FAILED})
    old = space.get_pod("web-0")
    space.delete_pod("web-0")
    space.wait_until("pod web-0 has ended", old.has_ended.is_set)
    space.compare("the address of a replaced pod", lookup(first.host), space.get_addresses("web-0"))
    space.compare("a replaced pod", first, {"web-0"})
