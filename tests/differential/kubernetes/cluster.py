"""Starts a cluster, and installs Isthmus in it as the guide says."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from differential.kubernetes.api import ApiError, Object, build_object, build_path, pluralize
from differential.kubernetes.api_proxy import ApiProxy
from differential.kubernetes.control_plane import ControlPlane
from differential.kubernetes.kubelet import filesystem, kubectl, network
from differential.kubernetes.kubelet.node import NODE, Kubelet
from differential.kubernetes.manifests import build_pod, build_template
from differential.mesh import SetupError, require_tools, run_program, try_program, wait_until

SYSTEM_NAMESPACE = "isthmus-system"
TOOLS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kubectl", "coredns", "nsenter", "openssl")
ISTIO_KINDS = {
    "AuthorizationPolicy": "security.istio.io",
    "DestinationRule": "networking.istio.io",
    "PeerAuthentication": "security.istio.io",
    "ServiceEntry": "networking.istio.io",
    "Sidecar": "networking.istio.io",
    "Telemetry": "telemetry.istio.io",
    "VirtualService": "networking.istio.io",
}


def build_definition(kind: str, group: str, scope: str = "Namespaced") -> Object:
    """Returns a CustomResourceDefinition without a schema, so that only Isthmus can reject an object."""
    plural = pluralize(kind)
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    spec = {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]}
    return build_object("CustomResourceDefinition", f"{plural}.{group}", "apiextensions.k8s.io/v1", spec=spec)


class Cluster:
    def __init__(self, isthmus: Path, directory: Path, *, has_api_proxy: bool = False) -> None:
        require_tools(*TOOLS, *(program for programs in filesystem.PROGRAMS.values() for program in programs))
        self.isthmus = str(isthmus)
        filesystem.build_image(isthmus)
        self._wrap_kubectl()
        network.create_node_network()
        self.control_plane = ControlPlane(directory)
        self.api = self.control_plane.start_api_server(Path("/run/etcd"))
        self.api_proxy = ApiProxy(self.control_plane.certificate) if has_api_proxy else None
        self.kubelet = Kubelet(self.api, directory / "pods")
        self.kubelet.start()
        self.control_plane.start_controllers(self.api)
        self.control_plane.start_kube_proxy(self.api, NODE)
        self.control_plane.start_dns(self.api)
        for kind, group in ISTIO_KINDS.items():
            self.api.create("", build_definition(kind, group))

    def _wrap_kubectl(self) -> None:
        words = [sys.executable, "-IS", kubectl.__file__, shutil.which("kubectl"), filesystem.STATE / "pods"]
        script = filesystem.STATE / "kubectl"
        script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
        script.chmod(0o755)

    def build_environment(self) -> dict[str, str]:
        return {
            "PATH": f"{filesystem.STATE}:{os.environ['PATH']}",
            "HOME": str(self.control_plane.directory),
            "KUBECONFIG": str(self.api.kubeconfig),
        }

    def try_cli(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Runs `isthmus --context`."""
        return try_program(self.isthmus, "--context=test", "--timeout=60s", *arguments, env=self.build_environment())

    def cli(self, *arguments: object) -> str:
        done = self.try_cli(*arguments)
        if done.returncode:
            raise SetupError(f"isthmus {arguments} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout.strip()

    def wait_until(self, what: str, namespace: str, condition: Callable[[], object]) -> None:
        """After a timeout, the error describes the pods of `namespace` that are not ready."""
        try:
            wait_until(what, lambda: self.control_plane.require_running() and condition())
        except SetupError as error:
            lines = [str(error)]
            for pod in self.kubelet.list_pods(namespace):
                if not pod.is_ready:
                    lines.append(f"pod {pod.logs.name} is not ready. {pod.waiting_for}")
                    lines += [f"{log.name}: {log.read_text()[-800:]}" for log in sorted(pod.logs.glob("*.log"))]
            raise SetupError("\n".join(lines)) from None

    def install(self, *values: str) -> None:
        """Installs or upgrades the chart, and waits until its pods are ready."""
        settings = [f"--set={value}" for value in ("gateway.replicas=1", "certificates.publishWait=8s", *values)]
        self.api.apply(run_program(self.isthmus, "install", "--region=eu", *settings))
        self.wait_until("Isthmus is ready", SYSTEM_NAMESPACE, self.is_rolled_out)
        self.wait_until("the webhook injects sidecars", SYSTEM_NAMESPACE, lambda: self.is_injecting("default"))

    def is_rolled_out(self) -> bool:
        # A replaced controller answers on the API server's open connections until it exits.
        if not all(pod.is_ready and not pod.is_terminating for pod in self.kubelet.list_pods(SYSTEM_NAMESPACE)):
            return False
        for kind in ("StatefulSet", "Deployment", "DaemonSet"):
            for workload in self.api.request("GET", build_path(kind, SYSTEM_NAMESPACE, version="apps/v1"))["items"]:
                status, wanted = workload["status"], workload["spec"].get("replicas")
                counts = [status.get(key) for key in ("replicas", "updatedReplicas", "readyReplicas")]
                is_ready = status.get("numberReady") if kind == "DaemonSet" else counts == [wanted] * 3
                if not is_ready or status.get("observedGeneration") != workload["metadata"]["generation"]:
                    return False
        return True

    def is_injecting(self, namespace: str) -> bool:
        pod = build_pod("trial", build_template({"isthmus.dev/inject": "enabled"}))
        try:
            admitted = self.api.request("POST", build_path("Pod", namespace) + "?dryRun=All", pod)
        except ApiError:
            return False
        return "isthmus-proxy" in json.dumps(admitted)

    def scale_registry(self, replicas: int) -> None:
        path = build_path("StatefulSet", SYSTEM_NAMESPACE, "isthmus-registry", "apps/v1")
        self.api.request("PATCH", path, {"spec": {"replicas": replicas}})

        def is_scaled() -> bool:
            pod = self.kubelet.find_pod(SYSTEM_NAMESPACE, "isthmus-registry-0")
            return bool(pod and pod.is_ready) if replicas else pod is None

        self.wait_until(f"the registry has {replicas} pods", SYSTEM_NAMESPACE, is_scaled)
