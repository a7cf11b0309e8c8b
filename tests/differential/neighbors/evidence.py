"""Requests that the mesh rightly refuses are no evidence against the service."""

import time
from concurrent.futures import ThreadPoolExecutor

from differential.checks import call, eventually, expect
from differential.edge.objects import build_object
from differential.mesh import Mesh
from differential.neighbors.workloads import ISTHMUS, SECURITY, start_server

URL = "http://pay.shop/"


class Clients:
    """`web` belongs to the tenant of `pay`. A policy refuses `denied`, and `greedy` exceeds its own tenant's quota."""

    def __init__(self, mesh: Mesh, denied_namespace: str = "blog") -> None:
        mesh.start_region("eu")
        for tenant, rate in (("shop", "0"), ("blog", "0"), ("batch", "1")):
            mesh.cli("eu", "tenants", "set", tenant, "--namespaces", tenant, "--requests-per-second", rate)
        deny = {"action": "DENY", "rules": [{"from": [{"source": {"principals": ["*/sa/denied"]}}]}]}
        slo = build_object(ISTHMUS, "ServiceLevelObjective", "pay", {"successRate": 99.9})
        mesh.apply("eu", [build_object(SECURITY, "AuthorizationPolicy", "pay", deny), slo])
        for version, zone in (("v1", "a"), ("v2", "b")):
            start_server(mesh, f"pay-{version}", labels={"version": version}, extra_toml=f'zone = "{zone}"')
        # Loaded at the start and patient, so that a busy machine causes no real failure.
        toml = 'outbound = { services = ["pay.shop"], connect_timeout = "30s" }'
        self.web, self.denied, self.greedy = (
            mesh.start_proxy("eu", name, namespace, extra_toml=toml)
            for name, namespace in (("web", "shop"), ("denied", denied_namespace), ("greedy", "batch"))
        )

    def send_allowed(self) -> None:
        expect("web's statuses", {call(self.web, URL)[0] for _ in range(10)}, {200})

    def send_all(self) -> None:
        expect("the refused client's statuses", {call(self.denied, URL)[0] for _ in range(10)}, {403})
        eventually("the quota applies", lambda: 429 in [call(self.greedy, URL)[0] for _ in range(10)])
        self.send_allowed()


def check_rollout(mesh: Mesh) -> None:
    def read_phase() -> object:
        clients.send_all()
        [status] = mesh.query("eu", "rollout", "status", "shop/pay")
        assert status["phase"] != "rolled-back", status["reason"]
        return status["phase"]

    clients = Clients(mesh, denied_namespace="shop")
    objectives = {"successRate": 99, "minimumRequests": 30}
    rollout = {"from": "v1", "to": "v2", "steps": [{"weight": 50, "hold": "6s"}], "objectives": objectives}
    mesh.apply("eu", [build_object(ISTHMUS, "Rollout", "pay", rollout)])
    eventually("the rollout's phase", read_phase, "done")


def check_objectives(mesh: Mesh) -> None:
    def has_counted() -> bool:
        clients.send_all()
        services = mesh.query("eu", "status")["health"]["services"]
        expect("health problems", [problem["text"] for it in services for problem in it["problems"]], [])
        span = mesh.query("eu", "slo")["objectives"][0]["spans"][0]
        expect("requests that missed the objective", span["missed"], 0)
        edges = mesh.cli("eu", "top", "--edges")
        return span["requests"] >= 30 and "blog/denied" in edges and "over-quota" in edges

    clients = Clients(mesh)
    eventually("the objective has requests, and `top` shows the refusals", has_counted)


def check_drill(mesh: Mesh) -> None:
    """The refusals begin during the drill, so its baseline does not excuse them."""
    clients = Clients(mesh)
    clients.send_allowed()
    with ThreadPoolExecutor() as pool:
        drill = pool.submit(mesh.cli, "eu", *"drill evacuate --region eu --zone a --for 15s --min-success 99".split())
        eventually("the traffic moves", lambda: drill.done() or call(clients.web, URL)[1] == "pay-v2")
        while not drill.done():
            clients.send_all()
            time.sleep(0.5)
    assert "SUCCEEDED" in drill.result(), drill.result()
