"""An operator moves the primary by a role label or by readiness. Unlike with kube-proxy, open connections end."""

from collections.abc import Callable

from differential.kubernetes.manifests import EXEC_PROBE
from differential.kubernetes.namespace import MESHED, PLAIN, Namespace, poll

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


def avoid_demoted_pod(space: Namespace) -> None:
    """kube-proxy lags behind a demotion. One client has used the service before, and the other has not."""

    def reaches(client: str, pod: str) -> bool:
        return space.execute(client, *get_name) == f"{pod}\n"

    def is_listed(pod: str) -> bool | None:
        listing = space.cluster.try_cli("endpoints", f"db.{space.name}")
        return None if listing.returncode else space.get_pod(pod).address in listing.stdout

    get_name = ["redis-cli", "-h", "db", "get", "name"]
    space.add_service("db", selector={"role": "primary"}, ports=[{"name": "tcp", "port": 6379}])
    for pod, role in (("a", "primary"), ("b", "replica")):
        space.add_pod(pod, {"role": role} | LABEL, probe=EXEC_PROBE, container=REDIS)
    space.add_clients()
    space.wait_until(
        "Redis runs", lambda: all("OK" in space.execute(it, "redis-cli", "set", "name", it) for it in "ab")
    )
    space.wait_until("the clients reach a", lambda: is_listed("a") and reaches(PLAIN, "a") and reaches(MESHED, "a"))

    with space.cluster.control_plane.pause_kube_proxy():
        space.patch("Pod", "a", {"metadata": {"labels": {"role": "replica"}}})
        space.wait_until("a has left", lambda: is_listed("a") is False)
        space.add_pod("late", {"app": "client"}, probe=None, container={"command": ["sleep", "infinity"]})
        calls = {it: space.get_pod(it).containers["main"].execute(get_name) for it in ("late", MESHED)}
        space.wait_until("kube-proxy still leads to a", lambda: reaches(PLAIN, "a"))
        space.patch("Pod", "b", {"metadata": {"labels": {"role": "primary"}}})
        for client, call in calls.items():
            # On a busy machine, the wait for b may time out.
            if call.communicate()[0] == "a\n":
                space.report(f"{client} calls without a primary", "it reaches the demoted pod")
        if not poll(space.timeout, lambda: all(reaches(it, "b") for it in calls)):
            space.report("b is promoted", "the clients do not reach it")
