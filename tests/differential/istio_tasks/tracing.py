"""Istio's Jaeger task, with a real Jaeger behind a sidecar."""

import json

from differential.checks import eventually
from differential.istio_tasks.entrances import open_istio_entrance
from differential.istio_tasks.objects import ROOT, Json, build_object
from differential.istio_tasks.site import Site
from differential.mesh import Process, Service, allocate_port, fetch_page

QUERY_PORT = 16686


def check_otlp(site: Site) -> None:
    """Jaeger 2 without a configuration, and the task's provider."""
    with Process(site.directory / "jaeger.log", "jaeger") as jaeger:
        expect_trace(site, jaeger, "opentelemetry", Service("jaeger-collector", 4317, 4317, "grpc"))


def check_zipkin(site: Site) -> None:
    """Jaeger 1, which gets spans in Zipkin's format."""
    port = allocate_port()
    flag = f"--collector.zipkin.host-port=127.0.0.1:{port}"
    with Process(site.directory / "jaeger-zipkin.log", "jaeger-all-in-one", flag) as jaeger:
        expect_trace(site, jaeger, "zipkin", Service("jaeger-zipkin", 9411, port))


def list_calls(trace: Json) -> set[tuple[str, str]]:
    """Returns the services of each parent span and its child."""
    services = {span["spanID"]: trace["processes"][span["processID"]]["serviceName"] for span in trace["spans"]}
    links = [(parent["spanID"], span["spanID"]) for span in trace["spans"] for parent in span["references"]]
    return {(services[parent], services[child]) for parent, child in links if parent in services}


def expect_trace(site: Site, jaeger: Process, kind: str, collector: Service) -> None:
    jaeger.wait_for_page(QUERY_PORT, "/api/services")
    site.start_proxy("eu", collector.name, ROOT, services=[collector])
    provider = {
        "name": "jaeger",
        kind: {"service": f"{collector.name}.{ROOT}.svc.cluster.local", "port": collector.port},
    }
    config = {"enableTracing": True, "defaultConfig": {"tracing": {}}, "extensionProviders": [provider]}
    # The task samples 1 %, and sends 100 requests.
    tracing = [{"providers": [{"name": "jaeger"}], "randomSamplingPercentage": 100}]
    files = [
        build_object("install.istio.io/v1alpha1", "IstioOperator", f"{ROOT}/mesh", meshConfig=config),
        build_object("telemetry.istio.io/v1", "Telemetry", f"{ROOT}/mesh-default", tracing=tracing),
    ]
    report = site.cli("eu", "--output", "json", "migrate", "-f", "-", stdin="\n---\n".join(map(json.dumps, files)))
    site.put(*json.loads(report)["objects"])
    request = open_istio_entrance(site).build_request()

    def find_callers() -> set[str]:
        request.send()
        traces = json.loads(fetch_page(QUERY_PORT, "/api/traces?service=ledger.shop")[1])["data"] or []
        return {parent for trace in traces for parent, child in list_calls(trace) if child == "ledger.shop"}

    eventually("the callers of ledger in Jaeger", find_callers, {f"front-isthmus.{ROOT}"})
