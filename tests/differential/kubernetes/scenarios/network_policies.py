"""A matrix of callers and ports under network policies, before sidecars and after `isthmus migrate`."""

import json
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

from differential.kubernetes.api import Object, build_object, build_path
from differential.kubernetes.control_plane import SERVICE_NETWORK
from differential.kubernetes.kubelet.node import NODE
from differential.kubernetes.manifests import TCP_PORT, build_pod, build_template
from differential.kubernetes.namespace import FAILED, Call, Namespace, poll
from differential.mesh import Process, require_tools, run_program

GUIDE = Path(__file__).parents[4] / "docs/guides/network-policies.md"
VERSION = "networking.k8s.io/v1"
# The number of each server's port `main`.
SERVERS = {"pay": 8080, "db": 9000, "cache": 8080}
PORTS = {"http": 8080, "tcp": 9000, "udp": 9000}
# All callers but `job` have the account `web`. `monitor` is in another namespace, and `plain` never has a sidecar.
CALLER_LABELS = {"web": "web", "job": "job", "monitor": "web", "plain": "web", "twin": "twin"}
ALLOWED = {
    "web": {"pay": "http udp", "db": "tcp", "cache": "http tcp udp"},
    "plain": {"pay": "http udp", "db": "tcp", "cache": "http tcp udp"},
    "twin": {"pay": "", "db": "", "cache": "http tcp udp"},
    "job": {"pay": "tcp", "db": "", "cache": "tcp"},
    "monitor": {"pay": "tcp", "db": "tcp", "cache": "http tcp udp"},
}
# A caller, a server and a protocol.
Cell = tuple[str, str, str]
CELLS: list[Cell] = list(product(ALLOWED, SERVERS, PORTS))
OPEN_CELLS = {(caller, server, name) for caller, server, name in CELLS if name in ALLOWED[caller][server]}


def select(*apps: str) -> Object:
    return {"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]}


def build_policies() -> list[Object]:
    web, job = [{"podSelector": select("web")}], [{"podSelector": select("job")}]
    ops = [{"namespaceSelector": {"matchLabels": {"team": "ops"}}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}]
    main = {"from": web, "ports": [{"port": "main"}]}
    udp = {"from": web, "ports": [{"port": 9000, "protocol": "UDP"}]}
    # The suite's DNS server listens on 1053.
    dns = {"ports": [{"port": port, "protocol": "UDP"} for port in (53, 1053)]}
    specs = {
        "range": {
            "podSelector": select("pay", "db"),
            "ingress": [{"from": ops, "ports": [{"port": 8500, "endPort": 9500}]}],
        },
        "db": {"podSelector": select("db"), "ingress": [main]},
        "pay": {"podSelector": select("pay"), "ingress": [main, udp, {"from": job}]},
        "job": {
            "podSelector": select("job"),
            "egress": [dns, {"to": [{"podSelector": {}}], "ports": [{"port": 9000}]}],
        },
    }
    return [build_object("NetworkPolicy", name, VERSION, spec=spec) for name, spec in specs.items()]


def build_cilium_policies(path: str) -> list[Object]:
    """Allows the same TCP with deny and HTTP rules, if `path` matches the client's /hold."""

    def to_port(port: str, **more: object) -> Object:
        return {"toPorts": [{"ports": [{"port": port, "protocol": "TCP"}], **more}]}

    web, job = {"fromEndpoints": [select("web")]}, {"fromEndpoints": [select("job")]}
    ops = {"fromEndpoints": [{"matchLabels": {"k8s:io.cilium.k8s.namespace.labels.team": "ops"}}]}
    http = to_port("main", rules={"http": [{"method": "GET", "path": path}, {"method": "POST"}]})
    specs = [
        {"endpointSelector": select("pay", "db"), "ingress": [ops], "ingressDeny": [ops | to_port("8080")]},
        {"endpointSelector": select("db"), "ingress": [web | to_port("main")]},
        {"endpointSelector": select("pay"), "ingress": [web | http, job]},
        {"endpointSelector": select("job"), "egress": [to_port("53"), {"toEndpoints": [{}]} | to_port("9000")]},
    ]
    return [build_object("CiliumNetworkPolicy", "shop", "cilium.io/v2", specs=specs)]


class Shop:
    def __init__(self, space: Namespace, cells: list[Cell]) -> None:
        self.space, self.ops, self.cells = space, space.add_neighbor("ops"), cells
        self.homes = {name: self.ops if name == "monitor" else space for cell in cells for name in cell[:2]}
        self.directory = space.cluster.control_plane.directory / space.name
        (self.directory / "manifests").mkdir(parents=True)
        self.manifests = [
            space.cluster.api.request(
                "PATCH", build_path("Namespace", name=home.name), {"metadata": {"labels": {"team": team}}}
            )
            for home, team in ((space, "shop"), (self.ops, "ops"))
        ]
        for home, account in ((space, "web"), (space, "job"), (self.ops, "web")):
            home.create(build_object("ServiceAccount", account))
        ports = [{"name": "http", "port": 8080}, TCP_PORT, {"name": "udp", "port": 9000, "protocol": "UDP"}]
        self.manifests += [space.add_service(name, ports=ports) for name in SERVERS]
        self.manifests += [self.build_pod(name, sidecar=True) for name in self.homes]
        # Converted ALLOW policies would restrict nothing beside this one.
        everybody = {"selector": {"matchLabels": {"app": "pay"}}, "rules": [{}]}
        space.create(build_object("AuthorizationPolicy", "everybody", "security.istio.io/v1", spec=everybody))

    def build_pod(self, name: str, *, sidecar: bool) -> Object:
        container: Object = {"command": ["sleep", "infinity"], "ports": [{"name": "main", "containerPort": 666}]}
        spec = {"serviceAccountName": "job" if name == "job" else "web"}
        if name in SERVERS:
            container, spec = {"ports": [{"name": "main", "containerPort": SERVERS[name]}]}, {}
        labels, sidecar = {"app": CALLER_LABELS.get(name, name)}, sidecar and name != "plain"
        pod = build_pod(name, build_template(labels, sidecar=sidecar, probe=None, container=container, spec=spec))
        pod["metadata"]["namespace"] = self.homes[name].name
        return pod

    def start_pods(self, *, sidecar: bool) -> None:
        for name, home in self.homes.items():
            home.wait_until_gone(name)
            home.create(self.build_pod(name, sidecar=sidecar))
        for name, home in self.homes.items():
            home.get_pod(name)

    def remove_pods(self) -> None:
        self.space.remove_pods()
        self.ops.remove_pods()

    def remove_objects(self, kind: str, version: str) -> None:
        self.space.cluster.api.request("DELETE", build_path(kind, self.space.name, version=version))

    def follow_guide(self, policies: list[Object]) -> None:
        for policy in policies:
            policy["metadata"]["namespace"] = self.space.name
        (self.directory / "manifests/shop.yaml").write_text("\n---\n".join(map(json.dumps, self.manifests + policies)))
        script = 'isthmus() { "$0" "$@"; }\n' + GUIDE.read_text().split("```sh\n")[1].split("```")[0]
        cluster = self.space.cluster
        run_program("sh", "-c", script, cluster.isthmus, cwd=self.directory, env=cluster.build_environment())

    def expect(self, step: str, open_cells: set[Cell], *, by_address: bool = False) -> None:
        """All cells must agree in one round, so that a server that is down does not pass for a denial."""
        wrong: list[str] = []

        def check(cell: Cell) -> str:
            caller, server, protocol = cell
            host = self.space.get_pod(server).address if by_address else f"{server}.{self.space.name}"
            response = "".join(self.homes[caller].call(caller, Call(host, PORTS[protocol], protocol, 1)))
            return "" if response.startswith(server if cell in open_cells else FAILED) else f"{cell}: {response}"

        def run_round() -> bool:
            with ThreadPoolExecutor(4) as pool:
                wrong[:] = filter(None, pool.map(check, self.cells))
            return not wrong

        if not poll(self.space.timeout, run_round):
            self.space.report(step, "\n".join(wrong))
        print(f"{step}: {len(self.cells) - len(wrong)} of {len(self.cells)} calls as expected", flush=True)

    def check_cilium(self) -> None:
        self.follow_guide(build_cilium_policies("/other"))
        self.expect("Cilium's policies for another path", OPEN_CELLS - {("web", "pay", "http")})
        self.follow_guide(build_cilium_policies("/ho.*"))
        self.expect("Cilium's policies", OPEN_CELLS)


def check_sidecars(space: Namespace) -> None:
    """Nothing enforces NetworkPolicies here, so this leaves out the calls that only the network plugin blocks."""
    cells = [it for it in CELLS if it[0] in ("web", "job", "monitor") or (it[0] == "plain" and it in OPEN_CELLS)]
    shop = Shop(space, [it for it in cells if it[2] != "udp"])
    try:
        shop.follow_guide(build_policies())
        shop.start_pods(sidecar=True)
        shop.expect("NetworkPolicies", OPEN_CELLS)
        shop.check_cilium()
    finally:
        shop.remove_pods()
        shop.remove_objects("NetworkPolicy", VERSION)


def compare_with_kube_router(space: Namespace) -> None:
    """Its firewall rules outlast it, so this runs by itself."""
    require_tools("iptables", "ipset")
    shop = Shop(space, CELLS)
    flags = ["--run-router=false", "--run-service-proxy=false", "--enable-cni=false", f"--hostname-override={NODE}"]
    flags += [f"--kubeconfig={space.cluster.api.kubeconfig}", f"--service-cluster-ip-range={SERVICE_NETWORK}"]
    shop.start_pods(sidecar=False)
    shop.expect("without policies", set(CELLS))
    with Process(shop.directory / "kube-router.log", "kube-router", *flags):
        for policy in build_policies():
            space.create(policy)
        shop.expect("before", OPEN_CELLS)
        shop.follow_guide(build_policies())
        shop.expect("converted, without sidecars", OPEN_CELLS)
        shop.remove_pods()
        shop.start_pods(sidecar=True)
        shop.expect("after", OPEN_CELLS)
        shop.expect("after, by pod address", OPEN_CELLS, by_address=True)
        space.cluster.api.apply(space.cluster.cli("migrate", "--network-policies"))
        shop.expect("converted again from the cluster", OPEN_CELLS)
        space.cluster.scale_registry(0)
        shop.expect("without the registry", OPEN_CELLS)
        space.cluster.scale_registry(1)
        shop.check_cilium()
        # linkerd/linkerd2#15246 and istio/istio#56659: the tunnel's port alone opens the other ports.
        shop.remove_objects("AuthorizationPolicy", "security.istio.io/v1")
        tunneled = {(a, b, name) for a, b, _ in OPEN_CELLS if a != "plain" for name in ("http", "tcp")}
        shop.expect(f"port 15006 alone opens {len(tunneled - OPEN_CELLS)} more", OPEN_CELLS | tunneled)
