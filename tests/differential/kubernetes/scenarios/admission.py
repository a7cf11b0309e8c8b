"""What the API server admits: rules, and pods with sidecars in a hardened namespace."""

import json

from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.namespace import Call, Namespace, poll
from differential.kubernetes.scenarios import sentinel
from differential.mesh import SetupError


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


def run_restricted(space: Namespace) -> None:
    """Upgrades the chart to capture with the CNI plugin."""
    try:
        space.cluster.install("cni.enabled=true")
    except SetupError as error:
        space.report("the chart with cni.enabled=true", str(error))
        return
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    space.cluster.api.request("PATCH", build_path("Namespace", name=space.name), {"metadata": {"labels": labels}})
    space.add_service()
    # The previous controller may still inject the init container, which this level forbids.
    space.wait_until("the namespace admits a pod with a sidecar", lambda: space.cluster.is_injecting(space.name))
    space.add_pod("a")
    sentinel.fail_over(space)
    space.expect("HTTP", Call("web"), {"a"})
