"""What operators and developers get: the findings of `isthmus check`, and the chart's roles."""

import json
import os
import subprocess

from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.cluster import SYSTEM_NAMESPACE
from differential.kubernetes.namespace import Namespace, poll


def expect_finding(space: Namespace, step: str, *phrases: str) -> None:
    """Waits until one line of `isthmus check` has all the phrases."""
    environment = os.environ | {"KUBECONFIG": str(space.cluster.api.kubeconfig)}
    lines: list[str] = []

    def has_finding() -> bool:
        done = subprocess.run([space.cluster.isthmus, "check"], env=environment, capture_output=True, text=True)
        lines[:] = (done.stdout + done.stderr).splitlines()
        return any(all(phrase in line for phrase in phrases) for line in lines)

    if not poll(space.timeout, has_finding):
        space.report(step, "\n".join([f"expected a line with {phrases}", *lines]))


def check_installation(space: Namespace) -> None:
    """`isthmus check` finds a stopped controller, and a NetworkPolicy, quota or Pod Security that breaks sidecars."""
    cluster, api = space.cluster, space.cluster.api
    space.add_service()
    space.add_pod("a")
    space.get_pod("a")
    spec = {"podSelector": {}, "ingress": [{"ports": [{"port": 8080}]}]}
    policy = build_object("NetworkPolicy", "only-http", "networking.k8s.io/v1", spec=spec)
    policy["metadata"]["namespace"] = space.name
    api.apply(json.dumps(policy))
    expect_finding(space, "a NetworkPolicy for only the application's port", "network", "only-http", "15006")

    # The quota controller does not run, so the status is written here.
    hard = {"limits.cpu": "10"}
    space.create(build_object("ResourceQuota", "limits", spec={"hard": hard}))
    space.patch("ResourceQuota", "limits/status", {"status": {"hard": hard, "used": {"limits.cpu": "0"}}})
    expect_finding(space, "a quota on limits", "fault", "must specify limits.cpu", "sidecar.resources")

    labels = {"pod-security.kubernetes.io/enforce": "baseline"}
    api.request("PATCH", build_path("Namespace", name=space.name), {"metadata": {"labels": labels}})
    expect_finding(space, "Pod Security without the CNI plugin", "fault", "cni.enabled=true")

    controller = build_path("Deployment", SYSTEM_NAMESPACE, "isthmus-controller", "apps/v1")
    api.request("PATCH", controller, {"spec": {"replicas": 0}})
    expect_finding(space, "the controller is down", "fault", "changes to rules do not reach the mesh")
    cluster.install()


def act_as_viewer(space: Namespace) -> None:
    """The role allows what `why` and `top` need, and nothing that makes its holder an operator."""
    api = space.cluster.api
    api.kubectl("create", "clusterrolebinding", "developer", "--clusterrole=isthmus-view", "--user=developer")

    def expect(is_allowed: bool, *request: str) -> None:
        command = ["auth", "can-i", "--as=developer", f"--namespace={SYSTEM_NAMESPACE}", *request]
        answer = "yes" if is_allowed else "no"
        if not poll(space.timeout, lambda: api.kubectl(*command).stdout.startswith(answer)):
            space.report(" ".join(request), f"expected: {answer}")

    expect(True, "list", "failoverpolicies.isthmus.dev")
    expect(True, "create", "serviceaccounts/isthmus-viewer", "--subresource=token")
    expect(True, "create", "pods/isthmus-registry-0", "--subresource=portforward")
    expect(False, "create", "serviceaccounts/operator", "--subresource=token")
    expect(False, "create", "failoverpolicies.isthmus.dev")
