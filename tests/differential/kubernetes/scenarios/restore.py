"""The registry loses its volumes. `doctor` names the way back, and pods and a peer carry on."""

import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

from differential.kubernetes.api import build_object, build_path
from differential.kubernetes.cluster import SYSTEM_NAMESPACE, Cluster
from differential.kubernetes.kubelet.filesystem import STATE
from differential.kubernetes.namespace import Call, Namespace
from differential.kubernetes.scenarios.outages import send_traffic
from differential.mesh import HOST_ADDRESS, SETUP_TIMEOUT_SECONDS, Mesh, Upstream, allocate_port, fetch_page

SNAPSHOT = ("registry", "snapshot")
RESTORE = (*SNAPSHOT, "restore")
ADVICE = "registry snapshot restore --backup latest"
VOLUMES = STATE / "volumes" / SYSTEM_NAMESPACE
NOT_FOUND, REFUSED = 3, 4


def find_registry_pod(cluster: Cluster, ordinal: int) -> str | None:
    pod = cluster.kubelet.find_pod(SYSTEM_NAMESPACE, f"isthmus-registry-{ordinal}")
    return str(pod.pod["metadata"]["uid"]) if pod and pod.containers else None


def restart_registry(cluster: Cluster, *ordinals: int) -> None:
    old = {None, *(find_registry_pod(cluster, ordinal) for ordinal in ordinals)}
    for ordinal in ordinals:
        path = build_path("Pod", SYSTEM_NAMESPACE, f"isthmus-registry-{ordinal}")
        cluster.api.request("DELETE", path, {"gracePeriodSeconds": 1})
    cluster.wait_until(
        "new registry pods run",
        SYSTEM_NAMESPACE,
        lambda: old.isdisjoint(find_registry_pod(cluster, n) for n in ordinals),
    )


def lose_volumes(cluster: Cluster, *ordinals: int) -> None:
    for ordinal in ordinals:
        (VOLUMES / f"data-isthmus-registry-{ordinal}").rename(VOLUMES / f"lost-{time.time_ns()}")
    restart_registry(cluster, *ordinals)


def expect_exit(space: Namespace, step: str, code: int, *arguments: object) -> None:
    if (done := space.cluster.try_cli(*arguments)).returncode != code:
        space.report(step, f"expected exit code {code}, got {done.returncode}:\n{done.stdout}{done.stderr}")


def expect_doctor(space: Namespace, step: str, name: str | None = None, *advice: str) -> None:
    """Waits for the fault `name`. Without one, waits until there is no fault and all pods are connected."""
    deadline = time.monotonic() + SETUP_TIMEOUT_SECONDS
    while True:
        done = space.cluster.try_cli("doctor", "--output=json")
        findings = [it for it in json.loads(done.stdout or "{}").get("findings", []) if it["level"] != "ok"]
        # Earlier scenarios leave Services without pods.
        findings = [it for it in findings if it["name"] != "no-endpoint" or f".{space.name} " in it["seen"]]
        steps = {it["name"]: it["next"] for it in findings}
        if name:
            is_expected = done.returncode != 0 and all(words in steps.get(name, "") for words in advice)
        else:
            is_well = bool(done.stdout) and done.returncode <= 1 and all(it["level"] == "warning" for it in findings)
            is_expected = is_well and not {"pods-disconnected", "restore-pending"} & steps.keys()
        if is_expected:
            return
        if time.monotonic() > deadline:
            return space.report(step, "\n".join([*map(str, findings), done.stderr]))
        time.sleep(2)


def add_new_service(space: Namespace, name: str) -> None:
    space.add_service(name)
    space.add_pod(name, {"app": name})


@contextlib.contextmanager
def call_from_peer(space: Namespace) -> Iterator[Mesh]:
    """A region on machines must reach `web` before the block, and the service `new` after it."""
    cluster = space.cluster
    with Mesh(Path(cluster.isthmus), cluster.control_plane.directory / space.name) as mesh:
        federation, gateway = (f'"{HOST_ADDRESS}:{allocate_port()}"' for _ in range(2))
        mesh.start_region("us", registry_toml=f"listen.federation = {federation}", gateway_toml=f"listen = {gateway}")
        mesh.cli("us", "peer", "join", cluster.cli("peer", "token", "--for=us"))
        web, new = (Upstream(f"{name}.{space.name}", 80) for name in ("web", "new"))
        ports = mesh.start_proxy("us", "caller", space.name, upstreams=[web, new]).upstreams

        def export_and_call(to: Upstream) -> None:
            cluster.cli("export", to.service, "--to=all", "--force")
            space.wait_until(f"the peer reaches {to.service}", lambda: fetch_page(ports[to], "/")[0] == 200)

        export_and_call(web)
        yield mesh
        export_and_call(new)
        if (response := fetch_page(ports[web], "/"))[0] != 200:
            space.report("the export from before the backup", str(response))
        cluster.cli("peer", "remove", "us")


def restore_one_node(space: Namespace) -> None:
    cluster, file = space.cluster, space.cluster.control_plane.directory / "one.snapshot"
    cluster.install("backup.enabled=true", "backup.interval=5s", "backup.keep=2")
    with send_traffic(space), call_from_peer(space) as peer:
        older = set(os.listdir(VOLUMES / "isthmus-backup"))
        space.wait_until("old backups are deleted", lambda: older.isdisjoint(os.listdir(VOLUMES / "isthmus-backup")))

        live = find_registry_pod(cluster, 0)
        expect_exit(space, "a live region", REFUSED, *RESTORE, "--backup=latest")
        expect_exit(space, "an unknown backup", NOT_FOUND, *RESTORE, "--backup=yesterday", "--replace")
        cluster.cli(*SNAPSHOT, "download", "latest", file)
        file.write_bytes(file.read_bytes()[:-20])
        expect_exit(space, "a truncated file", REFUSED, *RESTORE, file, "--replace")
        peer.cli("us", *SNAPSHOT, "save", str(file))
        expect_exit(space, "another region's file", REFUSED, *RESTORE, file, "--replace")
        if find_registry_pod(cluster, 0) != live:
            space.report("a refused restore", "the registry was restarted")

        lose_volumes(cluster, 0)
        add_new_service(space, "new")
        expect_doctor(space, "the volume is lost", "registry-lost", f"isthmus {ADVICE}")
        log = cluster.control_plane.directory / f"pods/{SYSTEM_NAMESPACE}_isthmus-registry-0/registry.log"
        if ADVICE not in log.read_text():
            space.report("the log names the command", log.read_text()[-800:])

        cluster.cli(*RESTORE, "--backup=latest")
        space.get_pod("new")
        space.expect("the pod that waited", Call("new"), {"new"})
        expect_doctor(space, "after the restore")


def restore_three_nodes(space: Namespace) -> None:
    cluster, file = space.cluster, space.cluster.control_plane.directory / "three.snapshot"
    cluster.install("registry.replicas=3")
    with send_traffic(space):
        expect_doctor(space, "three nodes")
        # More than a Secret or a request to the API server can hold.
        rules = [{"to": [{"operation": {"paths": [f"/{os.urandom(250).hex()}" for _ in range(60)]}}]}]
        kind = build_object("AuthorizationPolicy", "", "security.istio.io/v1", spec={"rules": rules})
        for batch in range(6):
            objects = [kind | {"metadata": {"name": f"p{batch}-{n}", "namespace": "bulk"}} for n in range(20)]
            file.with_suffix(".yaml").write_text("\n---\n".join(map(json.dumps, objects)))
            cluster.cli("apply", "-f", file.with_suffix(".yaml"))

        lose_volumes(cluster, 0, 1)
        cluster.cli(*SNAPSHOT, "save", "--local", file)
        print(f"{space.name}: the survivor's snapshot has {file.stat().st_size} bytes", flush=True)
        restart_registry(cluster, 2)
        expect_exit(space, "an unready node with data", REFUSED, *RESTORE, file)

        cluster.cli(*RESTORE, file, "--replace")
        if not list(VOLUMES.glob("data-isthmus-registry-2/replaced-*/raft")):
            space.report("the survivor's data", "it was not kept")
        cluster.cli("get", "AuthorizationPolicy", "p5-19", "--namespace=bulk")
        expect_doctor(space, "after the restore")
        add_new_service(space, "new")
        space.get_pod("new")
        space.expect("a new pod", Call("new"), {"new"})


def recreate_region(space: Namespace) -> None:
    """Deleting `isthmus-trust` creates a region that running pods reject. Both of `doctor`'s ways out work."""
    cluster, file = space.cluster, space.cluster.control_plane.directory / "recreated.snapshot"
    space.add_service()
    space.add_pod("a")
    space.add_clients()
    space.expect("at first", Call("web"), {"a"})
    cluster.cli(*SNAPSHOT, "save", file)

    lose_volumes(cluster, 0)
    trust = build_path("ConfigMap", SYSTEM_NAMESPACE, "isthmus-trust")
    cluster.api.request("DELETE", trust)
    restart_registry(cluster, 0)
    space.wait_until("a new region exists", lambda: cluster.api.find(trust))
    expect_doctor(space, "the region is new", "pods-disconnected", "--replace", "rollout restart", space.name)

    cluster.api.kubectl("rollout", "restart", "deployment", f"--namespace={SYSTEM_NAMESPACE}")
    wait_for_components(space)
    space.add_pod("trial", {"app": "none"})
    space.get_pod("trial")
    space.delete_pod("trial")

    expect_exit(space, "the new region is live", REFUSED, *RESTORE, file)
    cluster.cli(*RESTORE, file, "--replace")
    wait_for_components(space)
    expect_doctor(space, "the old region is back")
    add_new_service(space, "new")
    space.get_pod("new")
    space.expect("an old pod calls a new one", Call("new"), {"new"})


def wait_for_components(space: Namespace) -> None:
    space.cluster.wait_until("the components have restarted", SYSTEM_NAMESPACE, space.cluster.is_rolled_out)
    space.wait_until("the webhook injects sidecars", lambda: space.cluster.is_injecting(space.name))
