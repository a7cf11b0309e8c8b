"""Which pods serve a Service."""

import os
import signal
import time

from differential.kubernetes.api import build_object
from differential.kubernetes.manifests import EXEC_PROBE, HTTP_PROBE, STRICT
from differential.kubernetes.namespace import FAILED, PLAIN, Call, Namespace

WEB = Call("web")
WEB_TCP = Call("web", 9000, "tcp")


def change_selectors(space: Namespace) -> None:
    space.add_service(selector={"role": "primary"})
    space.add_pod("a", {"role": "primary"})
    space.add_pod("b", {"role": "replica"})
    space.add_clients()
    space.set_ready("b", True)
    space.compare("at first", WEB, {"a"})
    with space.time_removal("a label change", WEB, "a") as started:
        started.append(time.monotonic())
        space.patch("Pod", "a", {"metadata": {"labels": {"role": "replica"}}})
        space.patch("Pod", "b", {"metadata": {"labels": {"role": "primary"}}})
        space.compare("the pods swap labels", WEB, {"b"})
    space.compare("the pods swap labels, TCP", WEB_TCP, {"b"})
    space.patch("Service", "web", {"spec": {"selector": {"role": "replica"}}})
    space.compare("the selector changes", WEB, {"a"})


def select_policies(space: Namespace) -> None:
    """A policy's selector follows the pod's labels too. It refuses the client without a sidecar."""
    space.create(STRICT | {"spec": STRICT["spec"] | {"selector": {"matchLabels": {"role": "primary"}}}})
    space.add_service()
    space.add_pod("a", {"app": "web", "role": "replica"})
    space.add_clients()
    space.compare("at first", WEB, {"a"})
    for role, expected in (("primary", FAILED), ("replica", "a")):
        space.patch("Pod", "a", {"metadata": {"labels": {"role": role}}})
        space.expect(f"the pod becomes {role}", WEB, {expected}, client=PLAIN)


def fail_probes(space: Namespace) -> None:
    probes = {
        "exec": EXEC_PROBE,
        "http": HTTP_PROBE,
        "https": {"httpGet": {"path": "/ready", "port": 8443, "scheme": "HTTPS"}},
        "headers": {"httpGet": HTTP_PROBE["httpGet"] | {"httpHeaders": [{"name": "X-Probe", "value": "1"}]}},
    }
    space.add_service()
    space.add_service("single", selector={"probe": "exec"})
    space.add_pod("steady")
    for name, probe in probes.items():
        space.add_pod(name, {"app": "web", "probe": name}, probe=probe)
    space.add_clients()
    everybody, call, single = {"steady", *probes}, Call("web", count=20), Call("single")
    space.compare("at first", call, everybody)
    space.compare("at first, one pod", single, {"exec"})
    with space.time_removal("a pod's Ready=False", single, "exec") as started:
        space.set_ready("exec", False)
        started.append(space.get_pod("exec").readiness_changed_at)
        space.compare("the only pod fails its exec probe", single, {FAILED})
    for name in probes:
        space.set_ready(name, False)
    space.compare("each kind of probe fails", call, {"steady"})
    for name in probes:
        space.set_ready(name, True)
    space.compare("the probes pass again", call, everybody)


def close_readiness_gate(space: Namespace) -> None:
    gate = "example.com/registered"
    space.add_service()
    space.add_pod("steady")
    space.add_pod("gated", spec={"readinessGates": [{"conditionType": gate}]})
    space.add_clients()
    for status, expected in (("True", {"steady", "gated"}), ("False", {"steady"})):
        space.patch("Pod", "gated/status", {"status": {"conditions": [{"type": gate, "status": status}]}})
        space.compare(f"the gate is {status}", WEB, expected)


def terminate_pods(space: Namespace) -> None:
    hook = {"preStop": {"exec": {"command": ["sh", "-c", "until test -e /tmp/stop; do sleep 0.2; done"]}}}
    space.add_service()
    for name in ("a", "b"):
        space.add_pod(name, container={"lifecycle": hook}, spec={"terminationGracePeriodSeconds": 600})
    space.add_clients()
    space.compare("at first", WEB, {"a", "b"})
    space.delete_pod("a")
    space.compare("one pod terminates", WEB, {"b"})
    space.delete_pod("b")
    # Without a ready pod, kube-proxy uses those that terminate and still pass their probes.
    space.compare("all pods terminate", WEB, {"a", "b"})
    for name in ("a", "b"):
        space.execute(name, "touch", "/tmp/stop")
        space.wait_until_gone(name)
    space.compare("all pods are gone", WEB, {FAILED})


def mix_pods(space: Namespace) -> None:
    space.add_service()
    space.add_pod("meshed")
    space.add_clients()
    space.compare("at first", WEB, {"meshed"})
    space.add_pod("plain", sidecar=False)
    space.compare("a pod without a sidecar joins", WEB, {"meshed", "plain"})
    space.compare("a pod without a sidecar joins, TCP", WEB_TCP, {"meshed", "plain"})
    space.set_ready("plain", False)
    space.compare("the pod without a sidecar is not ready", WEB, {"meshed"})


def remove_last_sidecar(space: Namespace) -> None:
    space.add_service()
    space.add_pod("meshed")
    space.add_clients()
    space.compare("at first", WEB, {"meshed"})
    space.add_pod("plain", sidecar=False)
    space.expect_plain(WEB, {"meshed", "plain"})
    space.delete_pod("meshed")
    space.wait_until_gone("meshed")
    space.compare("the last pod with a sidecar is gone", WEB, {"plain"})


def write_endpoint_slices(space: Namespace) -> None:
    space.add_service(selector=None, ports=[{"name": "http", "port": 80}])
    space.add_pod("meshed")
    space.add_pod("plain", sidecar=False)
    space.add_clients()

    def list_endpoints(**readiness: bool) -> list[object]:
        return [
            {"addresses": [space.get_pod(name).address], "conditions": {"ready": is_ready}}
            for name, is_ready in readiness.items()
        ]

    endpoints = build_object(
        "EndpointSlice",
        "web",
        "discovery.k8s.io/v1",
        addressType="IPv4",
        ports=[{"name": "http", "port": 8080}],
        endpoints=list_endpoints(plain=True),
    )
    endpoints["metadata"]["labels"] = {"kubernetes.io/service-name": "web"}
    space.create(endpoints)
    space.compare("an address without a sidecar", WEB, {"plain"})
    path = f"/apis/discovery.k8s.io/v1/namespaces/{space.name}/endpointslices/web"
    for step, is_ready in (("a pod with a sidecar is added", True), ("the first address is not ready", False)):
        space.cluster.api.request("PATCH", path, {"endpoints": list_endpoints(plain=is_ready, meshed=True)})
        space.compare(step, WEB, {"meshed", "plain"} if is_ready else {"meshed"})


def stop_sidecar(space: Namespace) -> None:
    """The pods have no probe of their own, which would pass through the sidecar and fail with it."""
    space.add_service()
    space.add_clients()
    for name in "a", "b":
        space.add_pod(name, probe=None)
    space.compare("both run", Call("web"), {"a", "b"})
    pod = space.get_pod("a")
    sidecar, stopped = pod.containers["isthmus-proxy"], time.monotonic()
    os.kill(sidecar.pid, signal.SIGSTOP)
    space.wait_until("the pod is unready", lambda: not pod.is_ready)
    print(f"time from a hung sidecar until its pod is unready: {pod.readiness_changed_at - stopped:.0f} s", flush=True)
    space.compare("a sidecar hangs", Call("web"), {"b"})
    os.kill(sidecar.pid, signal.SIGCONT)
    space.compare("it continues", Call("web"), {"a", "b"})
    if sidecar.restarts:
        space.report("a sidecar hangs", "only its liveness probe noticed")
