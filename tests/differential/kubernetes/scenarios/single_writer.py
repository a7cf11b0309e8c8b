"""An operator moves the primary by a role label or by readiness. Unlike with kube-proxy, open connections end."""

from collections.abc import Callable

from differential.kubernetes.manifests import EXEC_PROBE
from differential.kubernetes.namespace import MESHED, Namespace, poll

LABEL = {"isthmus.dev/single-active": "db"}
REDIS = {"command": ["redis-server", "--protected-mode", "no", "--save", ""], "ports": [{"containerPort": 6379}]}


def move_primary(space: Namespace) -> None:
    def expect_writer(step: str, pod: str) -> None:
        if not poll(space.timeout, lambda: space.execute(MESHED, "redis-cli", "-h", "db", "get", "name") == f"{pod}\n"):
            space.report(step, f"the client does not reach {pod}")

    def set_role(pod: str, role: str) -> None:
        space.patch("Pod", pod, {"metadata": {"labels": {"role": role}}})

    space.add_service("db", selector={"role": "primary"}, ports=[{"name": "tcp", "port": 6379}])
    space.add_service("members", selector=LABEL, clusterIP="None", ports=[{"name": "tcp", "port": 6379}])
    for pod, role in (("a", "primary"), ("b", "replica")):
        space.add_pod(pod, {"role": role} | LABEL, probe=EXEC_PROBE, container=REDIS)
    space.add_clients()
    space.wait_until(
        "Redis runs", lambda: all("OK" in space.execute(it, "redis-cli", "set", "name", it) for it in "ab")
    )

    def switch(step: str, old: str, new: str, demote: Callable[[], None]) -> None:
        expect_writer(f"before {step}", old)
        session = space.get_pod(MESHED).containers["main"].execute(["redis-cli", "-h", "db", "blpop", "empty", "0"])
        space.wait_until("a session", lambda: "blocked_clients:1" in space.execute(old, "redis-cli", "info"))
        demote()
        if not poll(space.timeout, lambda: session.poll() is not None):
            space.report(step, f"a connection to {old} stays open")
        set_role(new, "primary")
        expect_writer(step, new)

    def expect_explanation(step: str, service: str, text: str) -> None:
        if not poll(space.timeout, lambda: text in space.cluster.try_cli("why", f"{service}.{space.name}").stdout):
            space.report(step, f"`why {service}` does not say {text!r}")

    expect_explanation("a replica is no endpoint", "db", "standby")
    switch("the label moves", "a", "b", lambda: set_role("a", "replica"))
    switch("readiness fails", "b", "a", lambda: space.set_ready("b", False))

    space.add_service("direct", selector={"role": "primary"}, clusterIP="None", ports=[{"name": "tcp", "port": 6379}])
    space.patch("Pod", "a", {"metadata": {"labels": dict.fromkeys(LABEL, "db.direct")}})
    expect_explanation("the writer's Service is headless", "direct", "misconfigured")
