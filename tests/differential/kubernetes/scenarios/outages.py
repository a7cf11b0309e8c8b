"""While the API server or the webhook fails, no request fails and no container exits. Afterward, changes work again."""

import contextlib
import time
from collections.abc import Iterator

from differential.kubernetes.api import ApiError, build_path
from differential.kubernetes.api_proxy import Fault
from differential.kubernetes.cluster import SYSTEM_NAMESPACE
from differential.kubernetes.manifests import STRICT, build_stateful_set, build_template
from differential.kubernetes.namespace import CLIENT, FAILED, MESHED, PLAIN, Call, Namespace

WEB = Call("web")
DOWN_SECONDS = 300


def count_restarts(space: Namespace) -> dict[str, int]:
    pods = [pod for namespace in (SYSTEM_NAMESPACE, space.name) for pod in space.cluster.kubelet.list_pods(namespace)]
    return {f"{pod.logs.name}/{name}": it.restarts for pod in pods for name, it in pod.containers.copy().items()}


@contextlib.contextmanager
def send_traffic(space: Namespace) -> Iterator[None]:
    """Calls the pod `a`, which requires mutual TLS until the block calls `remove_rule`."""
    space.add_service()
    space.add_pod("a")
    space.add_clients()
    space.compare("at first", WEB, {"a"})
    space.create(STRICT)
    space.expect("STRICT", WEB, {FAILED}, client=PLAIN)
    restarts = count_restarts(space)
    client = space.get_pod(MESHED).containers["main"].execute([*CLIENT, "http", WEB.host, str(WEB.port), "0"])
    assert client.stdout
    client.stdout.readline()
    try:
        yield
    finally:
        output, errors = client.communicate()
    counts = {pod: int(count) for pod, _, count, *_ in map(str.split, output.splitlines())}
    failed = counts.get(f"{FAILED}:", 0)
    print(f"{space.name}: {failed} of {sum(counts.values())} requests failed", flush=True)
    if failed or not counts:
        space.report("traffic", output + errors)
    if exited := [name for name, count in count_restarts(space).items() if count > restarts.get(name, 0)]:
        space.report("containers exited", ", ".join(exited))


def expect_rule(space: Namespace) -> None:
    space.expect("STRICT during the outage", WEB, {FAILED}, client=PLAIN)


def remove_rule(space: Namespace) -> None:
    space.cluster.api.request("DELETE", build_path(STRICT["kind"], space.name, version=STRICT["apiVersion"]))


def expect_recovery(space: Namespace) -> None:
    started = time.monotonic()
    space.expect("STRICT is removed", WEB, {"a"}, client=PLAIN)
    print(f"{space.name}: a change took effect within {time.monotonic() - started:.0f} s of recovery", flush=True)
    space.wait_until("the webhook injects sidecars", lambda: space.cluster.is_injecting(space.name))
    space.add_service("new")
    space.add_pod("b", {"app": "new"})
    space.compare("a new Service and pod", Call("new"), {"b"})


def stop_api_server(space: Namespace) -> None:
    with send_traffic(space):
        with space.cluster.control_plane.stop_api_server(space.cluster.api):
            time.sleep(DOWN_SECONDS)
            expect_rule(space)
        remove_rule(space)
        expect_recovery(space)


def inject_api_fault(space: Namespace, fault: Fault, seconds: float) -> None:
    assert space.cluster.api_proxy
    with send_traffic(space):
        with space.cluster.api_proxy.inject(fault):
            time.sleep(seconds)
            expect_rule(space)
            remove_rule(space)
        print(f"{space.name}: the fault affected {space.cluster.api_proxy.affected_requests} API requests", flush=True)
        expect_recovery(space)


def stop_webhook(space: Namespace) -> None:
    """No pod starts without the sidecar that it needs. Other pods start as usual."""
    cluster, path = space.cluster, build_path("Deployment", SYSTEM_NAMESPACE, "isthmus-controller", "apps/v1")
    replicas = cluster.api.request("GET", path)["spec"]["replicas"]

    def is_stopped() -> bool:
        return not any("isthmus-controller" in pod.logs.name for pod in cluster.kubelet.list_pods(SYSTEM_NAMESPACE))

    with send_traffic(space):
        cluster.api.request("PATCH", path, {"spec": {"replicas": 0}})
        try:
            space.wait_until("the controller is gone", is_stopped)
            try:
                space.add_pod("early", {"app": "early"})
                space.report("a pod that needs a sidecar", "it was admitted without the webhook")
            except ApiError as error:
                if "failed calling webhook" not in str(error):
                    raise
            space.add_service("new")
            space.add_pod("plain", {"app": "new"}, sidecar=False)
            space.compare("a new pod without a sidecar", Call("new"), {"plain"})
            expect_rule(space)
            remove_rule(space)
            space.create(build_stateful_set("new", 1, build_template({"app": "new"})))
        finally:
            cluster.api.request("PATCH", path, {"spec": {"replicas": replicas}})
        space.expect("STRICT is removed", WEB, {"a"}, client=PLAIN)
        space.compare("the webhook is back", Call("new"), {"plain", "new-0"})
        if "isthmus-proxy" not in space.get_pod("new-0").containers:
            space.report("the webhook is back", "pod new-0 has no sidecar")
