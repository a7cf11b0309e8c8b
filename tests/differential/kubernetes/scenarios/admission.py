"""What the API server admits: rules, and pods with sidecars in a hardened namespace, which need the CNI plugin."""

import json

from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.cluster import SYSTEM_NAMESPACE
from differential.kubernetes.kubelet.network import CNI_CONFIG
from differential.kubernetes.kubelet.pod import PodWorker
from differential.kubernetes.namespace import PLAIN, Call, Namespace, poll
from differential.kubernetes.scenarios import sentinel


def apply_rules(space: Namespace) -> None:
    def apply(field: str, *flags: str) -> str:
        """Returns the error, if any."""
        spec = {"hosts": ["web"], "http": [{field: "1s", "route": [{"destination": {"host": "web"}}]}]}
        rule = json.dumps(build_object("VirtualService", "web", "networking.istio.io/v1", spec=spec))
        done = space.cluster.api.kubectl("apply", f"--namespace={space.name}", "--filename=-", *flags, stdin=rule)
        return done.stderr if done.returncode else ""

    message = "spec.http[0].timeuot: unknown field; did you mean timeout?"
    # The webhook works once the controller has given it a CA certificate.
    poll(space.timeout, lambda: message in apply("timeuot", "--dry-run=server"))
    if message not in (error := apply("timeuot")):
        space.report("an invalid rule", f"expected: {message}\nkubectl apply: {error or 'succeeded'}")
    if error := apply("timeout"):
        space.report("a valid rule", f"kubectl apply: {error}")


def enforce_restricted(space: Namespace) -> None:
    """Upgrades the chart to capture with the CNI plugin, which this Pod Security level needs."""
    space.cluster.install("cni.enabled=true")
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    space.cluster.api.request("PATCH", build_path("Namespace", name=space.name), {"metadata": {"labels": labels}})
    space.wait_until("the namespace admits a pod with a sidecar", lambda: space.cluster.is_injecting(space.name))


def run_restricted(space: Namespace) -> None:
    enforce_restricted(space)
    space.add_service()
    space.add_pod("a")
    sentinel.fail_over(space)
    space.expect("HTTP", Call("web"), {"a"})


def stop_cni_agent(space: Namespace) -> None:
    """Pods without a sidecar start meanwhile. Those with one wait for their rules, and get them without a restart."""
    cluster = space.cluster

    def list_agents() -> list[PodWorker]:
        pods = cluster.kubelet.list_pods(SYSTEM_NAMESPACE)
        return [pod for pod in pods if pod.pod["metadata"]["name"].startswith("isthmus-cni-")]

    def is_sidecar_waiting() -> bool:
        pod = cluster.kubelet.find_pod(space.name, "meshed")
        return bool(pod and "the CNI plugin has not applied them" in (pod.logs / "isthmus-proxy.log").read_text())

    enforce_restricted(space)
    # Without a garbage collector, the DaemonSet's pods are deleted one by one.
    cluster.api.request("DELETE", build_path("DaemonSet", SYSTEM_NAMESPACE, "isthmus-cni", "apps/v1"))

    def delete_agents() -> bool:
        for pod in (agents := list_agents()):
            if not pod.is_terminating:
                cluster.api.request("DELETE", build_path("Pod", SYSTEM_NAMESPACE, pod.pod["metadata"]["name"]))
        return not agents

    space.wait_until("the agent is gone", delete_agents)
    if "isthmus-cni" in (config := CNI_CONFIG.read_text()):
        space.report("the agent stops", f"the plugin is still in the network configuration:\n{config}")
    space.add_service()
    space.add_pod("meshed")
    space.add_pod("plain", sidecar=False)
    space.add_clients()
    space.wait_until("the sidecar waits for its rules", is_sidecar_waiting)
    space.expect("without the agent", Call("web"), {"plain"}, client=PLAIN)
    cluster.install("cni.enabled=true")
    space.compare("the agent is back", Call("web"), {"meshed", "plain"})
