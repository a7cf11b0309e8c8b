"""An operator moves the primary by a role label or by readiness. Unlike with kube-proxy, open connections end."""

from collections.abc import Callable

from differential.kubernetes.manifests import EXEC_PROBE
from differential.kubernetes.namespace import MESHED, Namespace, poll

REDIS = {"command": ["redis-server", "--protected-mode", "no", "--save", ""], "ports": [{"containerPort": 6379}]}


def move_primary(space: Namespace) -> None:
    def expect_writer(step: str, pod: str) -> None:
        if not poll(space.timeout, lambda: space.execute(MESHED, "redis-cli", "-h", "db", "get", "name") == f"{pod}\n"):
            space.report(step, f"the client does not reach {pod}")

    def set_role(pod: str, role: str) -> None:
        space.patch("Pod", pod, {"metadata": {"labels": {"role": role}}})

    space.add_service("db", selector={"role": "primary"}, ports=[{"name": "tcp", "port": 6379}])
    for pod, role in (("a", "primary"), ("b", "replica")):
        space.add_pod(pod, {"role": role, "isthmus.dev/single-active": "db"}, probe=EXEC_PROBE, container=REDIS)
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

    switch("the label moves", "a", "b", lambda: set_role("a", "replica"))
    switch("readiness fails", "b", "a", lambda: space.set_ready("b", False))
