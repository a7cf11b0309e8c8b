"""The personal data tag on a Service, as the access logs of both sidecars show it."""

import json

from differential.kubernetes.api import build_object
from differential.kubernetes.namespace import MESHED, Call, Namespace, poll

TAG = "isthmus.dev/personal-data"


def expect_tag(space: Namespace, step: str, service: str, pods: list[str], *, is_tagged: bool) -> None:
    def read_last_tag(pod: str) -> bool | None:
        lines = (space.get_pod(pod).logs / "isthmus-proxy.log").read_text().split("\n")[:-1]
        records = [json.loads(line) for line in lines if f'"service":"{service}.{space.name}' in line]
        return bool(records[-1].get("personal_data")) if records else None

    def is_logged() -> bool:
        space.call(MESHED, Call(service, count=1))
        return all(read_last_tag(pod) == is_tagged for pod in pods)

    if not poll(space.timeout, is_logged):
        space.report(step, f"expected {is_tagged} at {pods}, but got {[read_last_tag(pod) for pod in pods]}")


def tag_services(space: Namespace) -> None:
    logging = {"accessLogging": [{"providers": [{"name": "envoy"}]}]}
    space.create(build_object("Telemetry", "log", "telemetry.istio.io/v1", spec=logging))
    space.add_service()
    space.add_pod("a")
    space.add_service("bare")
    space.add_pod("b", {"app": "bare"}, sidecar=False)
    # A rule brings a Service without sidecars into the mesh.
    routes = {"hosts": ["bare"], "http": [{"route": [{"destination": {"host": "bare"}}]}]}
    space.create(build_object("VirtualService", "bare", "networking.istio.io/v1", spec=routes))
    space.add_clients()
    for place, value in [("labels", "true"), ("labels", None), ("annotations", "true")]:
        for service, pods in [("web", [MESHED, "a"]), ("bare", [MESHED])]:
            space.patch("Service", service, {"metadata": {place: {TAG: value}}})
            expect_tag(space, f"{value} in the {place} of {service}", service, pods, is_tagged=value is not None)
