"""The ways to reach a Service or a pod."""

from differential.kubernetes.api import build_path
from differential.kubernetes.kubelet.node import NODE, OTHER_NODE
from differential.kubernetes.manifests import HTTP_PORT, STRICT, TCP_PORT
from differential.kubernetes.namespace import FAILED, Call, Namespace, lookup
from differential.mesh import HOST_ADDRESS

WEB = Call("web")
WEB_TCP = Call("web", 9000, "tcp")


def call_service_types(space: Namespace) -> None:
    selector, name = {"app": "web"}, f"web.{space.name}.svc.cluster.local"
    cluster_ip = space.add_service()["spec"]["clusterIP"]
    node_port = space.add_service("node-port", type="NodePort", selector=selector)["spec"]["ports"][0]["nodePort"]
    space.add_service("balanced", type="LoadBalancer", selector=selector)
    space.add_service("alias", type="ExternalName", externalName=name, selector=None, ports=None)
    space.add_pod("a")
    space.add_pod("b")
    space.add_clients()
    pods = {"a", "b"}
    space.compare("ClusterIP", WEB, pods)
    space.compare("ClusterIP, full name", Call(name), pods)
    space.compare("ClusterIP, address", Call(cluster_ip), pods)
    space.compare("ClusterIP, TCP", WEB_TCP, pods)
    space.compare("the Service's addresses", lookup("web"), {cluster_ip})
    space.compare("NodePort", Call("node-port"), pods)
    space.compare("NodePort, the node's address", Call(HOST_ADDRESS, node_port), pods, mtls=False)
    space.compare("LoadBalancer", Call("balanced"), pods)
    status = space.cluster.api.request("GET", build_path("Service", space.name, "balanced"))["status"]
    space.compare("LoadBalancer, its address", Call(status["loadBalancer"]["ingress"][0]["ip"]), pods, mtls=False)
    space.compare("ExternalName", Call("alias"), pods, mtls=False)


def send_datagrams(space: Namespace) -> None:
    space.add_service(ports=[HTTP_PORT, TCP_PORT, {"name": "udp", "port": 9000, "protocol": "UDP"}])
    space.add_pod("a")
    space.add_pod("b")
    space.add_clients()
    space.compare("HTTP", WEB, {"a", "b"})
    space.compare("UDP to a Service that also has TCP ports", Call("web", 9000, "udp"), {"a", "b"})


def exceed_limits(space: Namespace) -> None:
    """Kubernetes allows more of everything than a workload elsewhere usually has."""
    ports = [{"name": f"http-with-a-long-name-{port}", "port": port, "targetPort": 8080} for port in range(1, 101)]
    space.add_service(ports=ports)
    for number in range(40):
        space.add_service(f"alias-{number}", selector={"app": "web"})
    space.add_pod("a", {"app": "web"} | {f"a{number}": "x" for number in range(100)})
    space.add_clients()
    space.compare("a pod with 100 labels in 41 Services", Call("alias-39"), {"a"})
    space.create(STRICT)
    space.expect_plain(Call("web", 100), {FAILED})
    for port in (1, 100):
        space.expect(f"port {port} of 100 under STRICT", Call("web", port), {"a"})


def keep_affinity(space: Namespace) -> None:
    space.add_service(sessionAffinity="ClientIP")
    space.add_service("all", selector={"app": "web"})
    for name in ("a", "b", "c"):
        space.add_pod(name)
    space.add_clients()
    space.compare("without affinity", Call("all"), {"a", "b", "c"})
    space.compare("ClientIP", WEB, 1)
    space.compare("ClientIP, TCP", WEB_TCP, 1)


def keep_traffic_local(space: Namespace) -> None:
    space.add_service()
    space.add_pod("near")
    space.add_pod("far", spec={"nodeName": OTHER_NODE})
    space.add_clients()
    space.compare("Cluster", WEB, {"near", "far"})
    space.patch("Service", "web", {"spec": {"internalTrafficPolicy": "Local"}})
    space.compare("Local", WEB, {"near"})
    space.set_ready("near", False)
    space.compare("Local, without a ready pod on the node", WEB, {FAILED})


def set_zone(space: Namespace, node: str, zone: str | None) -> None:
    labels = {"topology.kubernetes.io/zone": zone}
    space.cluster.api.request("PATCH", build_path("Node", name=node), {"metadata": {"labels": labels}})


def follow_topology_hints(space: Namespace) -> None:
    try:
        set_zone(space, NODE, "x")
        set_zone(space, OTHER_NODE, "y")
        space.add_service()
        space.add_pod("near")
        space.add_pod("plain", sidecar=False)
        space.add_pod("far", spec={"nodeName": OTHER_NODE})
        space.add_clients()
        space.compare("without hints", WEB, {"near", "plain", "far"})
        space.patch("Service", "web", {"spec": {"trafficDistribution": "PreferClose"}})
        space.compare("PreferClose", WEB, {"near", "plain"})
        space.compare("PreferClose, TCP", WEB_TCP, {"near", "plain"})
        space.set_ready("near", False)
        space.compare("one ready pod in the zone", WEB, {"plain"})
        space.set_ready("plain", False)
        space.compare("no ready pod in the zone", WEB, {"far"})
        set_zone(space, OTHER_NODE, "x")
        space.set_ready("near", True)
        space.compare("the other node joins the zone", WEB, {"near", "far"})
        space.patch("Service", "web", {"spec": {"trafficDistribution": "PreferSameNode"}})
        space.compare("PreferSameNode", WEB, {"near"})
    finally:
        for node in (NODE, OTHER_NODE):
            set_zone(space, node, None)


def call_pod_addresses(space: Namespace) -> None:
    """The client with a sidecar looks up no name, like an ingress controller that reads EndpointSlices."""
    space.add_service()
    space.add_pod("member")
    space.add_pod("alone", {"app": "none"})
    space.add_clients()
    member, alone = space.get_pod("member").address, space.get_pod("alone").address
    calls = {
        "a pod of a Service": (Call(member, 8080, count=3), "member"),
        "a pod of a Service, TCP": (Call(member, 9000, "tcp", count=3), "member"),
        "a pod without a Service": (Call(alone, 9000, "tcp", count=3), "alone"),
    }
    for call, pod in calls.values():
        space.expect_plain(call, {pod})
    space.create(STRICT)
    for step, (call, pod) in calls.items():
        space.expect_plain(call, {FAILED})
        # STRICT itself proves mutual TLS.
        space.expect(step, call, {pod}, mtls=False)
    space.set_ready("member", False)
    space.expect("a pod that is not ready", Call(member, 8080, count=3), {"member"}, mtls=False)


def stop_registry(space: Namespace) -> None:
    """Makes first calls and lookups while the registry has no pods."""
    for name in ("web", "unused"):
        space.add_service(name, selector={"app": "web"})
    space.add_service("headless", selector={"app": "web"}, clusterIP="None")
    space.add_pod("a")
    space.add_pod("b")
    space.add_clients()
    space.compare("at first", WEB, {"a", "b"})
    space.cluster.scale_registry(0)
    try:
        space.compare("a Service that was called before", WEB, {"a", "b"})
        space.compare("the first call of a Service", Call("unused"), {"a", "b"}, mtls=False)
        space.compare("the first lookup of a headless Service", lookup("headless"), space.get_addresses("a", "b"))
    finally:
        space.cluster.scale_registry(1)
    space.compare("the registry is back", Call("unused"), {"a", "b"})
