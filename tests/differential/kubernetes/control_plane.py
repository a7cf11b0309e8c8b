"""Starts Kubernetes' own programs. They end with the PID namespace."""

import contextlib
import json
import signal
from collections.abc import Iterator
from pathlib import Path

from differential.kubernetes.api import ADMIN_TOKEN, KubernetesApi, build_object
from differential.mesh import HOST_ADDRESS, Process, run_program, wait_until

SERVICE_NETWORK = "10.96.0.0/16"
API_SERVICE_ADDRESS = "10.96.0.1"
DNS_SERVICE_ADDRESS = "10.96.0.10"
POD_NETWORK = "10.244.0.0/16"
# Without the node lifecycle controller, nodes need no heartbeat.
CONTROLLERS = (
    "clusterrole-aggregation,daemonset,deployment,endpointslice,replicaset,root-ca-cert-publisher,serviceaccount,"
    "statefulset"
)
COREFILE = """cluster.local:1053 {
    errors
    kubernetes cluster.local {
        kubeconfig %s test
        pods insecure
    }
}
.:1053 {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
"""


class ControlPlane:
    """Keeps configuration and logs in `directory`. Everything listens on HOST_ADDRESS."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.certificate = directory / "certificates/apiserver.crt"
        self._processes: list[Process] = []

    def _start(self, program: str, *arguments: str) -> None:
        self._processes.append(Process(self.directory / f"{program}.log", program, *arguments, cwd=self.directory))

    def require_running(self) -> bool:
        for process in self._processes:
            process.check_alive()
        return True

    def start_api_server(self, etcd_data: Path, *flags: str) -> KubernetesApi:
        self._start("etcd", f"--data-dir={etcd_data}")
        key = str(self.directory / "accounts.key")
        run_program("openssl", "genrsa", "-out", key, "2048")
        (self.directory / "tokens.csv").write_text(f"{ADMIN_TOKEN},admin,1,system:masters\n")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={HOST_ADDRESS}",
            f"--cert-dir={self.certificate.parent}",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            "--disable-admission-plugins=TaintNodesByCondition",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            *flags,
        )
        # The key is written after the certificate.
        certificate_key = self.certificate.with_suffix(".key")
        wait_until("the API server has a certificate", lambda: self.require_running() and certificate_key.exists())
        api = KubernetesApi(HOST_ADDRESS, self.certificate, self.directory / "kubeconfig")
        wait_until("the API server is ready", lambda: self.require_running() and api.is_ready())
        return api

    @contextlib.contextmanager
    def stop_api_server(self, api: KubernetesApi) -> Iterator[None]:
        """Kills it, and starts it again after the block."""
        server = next(process for process in self._processes if process.log.stem == "kube-apiserver")
        assert isinstance(server.args, list)
        self._processes.remove(server)
        server.stop()
        try:
            yield
        finally:
            self._start(*server.args)
            wait_until("the API server is ready", lambda: self.require_running() and api.is_ready())

    def start_controllers(self, api: KubernetesApi) -> None:
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={api.kubeconfig}",
            f"--controllers={CONTROLLERS}",
            f"--root-ca-file={self.certificate}",
            "--leader-elect=false",
            "--secure-port=0",
            "--kube-api-qps=200",
        )

    def start_kube_proxy(self, api: KubernetesApi, node: str) -> None:
        config = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": str(api.kubeconfig)},
            "mode": "nftables",
            "hostnameOverride": node,
            "clusterCIDR": POD_NETWORK,
            # The size of the connection tracking table belongs to the whole machine, so leave it alone.
            "conntrack": {"maxPerCore": 0},
            "oomScoreAdj": 0,
        }
        (self.directory / "kube-proxy.json").write_text(json.dumps(config))
        self._start("kube-proxy", "--config=kube-proxy.json")

    @contextlib.contextmanager
    def pause_kube_proxy(self) -> Iterator[None]:
        """Keeps its rules as they are during the block."""
        proxy = next(process for process in self._processes if process.log.stem == "kube-proxy")
        proxy.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            proxy.send_signal(signal.SIGCONT)

    def start_dns(self, api: KubernetesApi) -> None:
        (self.directory / "Corefile").write_text(COREFILE % api.kubeconfig)
        self._start("coredns", "-conf", "Corefile")
        ports = [{"name": protocol.lower(), "protocol": protocol, "port": 53} for protocol in ("UDP", "TCP")]
        spec = {"clusterIP": DNS_SERVICE_ADDRESS, "ports": ports}
        api.create("kube-system", build_object("Service", "kube-dns", spec=spec))
        endpoints = build_object(
            "EndpointSlice",
            "kube-dns",
            "discovery.k8s.io/v1",
            addressType="IPv4",
            endpoints=[{"addresses": [HOST_ADDRESS]}],
            ports=[port | {"port": 1053} for port in ports],
        )
        endpoints["metadata"]["labels"] = {"kubernetes.io/service-name": "kube-dns"}
        api.create("kube-system", endpoints)
