"""Spans of failed and slow requests that were not sampled."""

import contextlib
import http.client
import json
import re
import time
import uuid

from differential.checks import call, eventually, expect
from differential.mesh import HOST_ADDRESS, Process, allocate_port, run_program
from differential.servers import BackgroundServer
from differential.telemetry.collector import Collector
from differential.telemetry.site import GUIDE, Application, Site, read_counter


def build_parent(trace: int, flags: str = "00") -> dict[str, str]:
    return {"traceparent": f"00-{trace:032x}-{1:016x}-{flags}"}


def check_late_spans(site: Site) -> None:
    collector = Collector()
    collector.start_http()
    toml = f'[telemetry]\naccess_log = "errors"\ntraces = "{collector.url}/v1/traces"\n'
    web, _ = site.start_shop(toml)
    quiet = site.start_proxy("eu", "quiet", "shop", extra_toml=toml + "sampling = 0")
    partner = f"{HOST_ADDRESS}:{BackgroundServer(Application, HOST_ADDRESS).port}"
    call(web, "http://pay.shop/slow", build_parent(1))
    call(web, "http://pay.shop/status/501", {"b3": "0"})
    call(web, "http://pay.shop/status/500", {"x-request-id": str(uuid.UUID(int=2))})
    call(web, "http://pay.shop/status/500", {"x-request-id": "9"})
    call(web, f"http://{partner}/reset?key=secret", build_parent(3))
    with contextlib.suppress(http.client.HTTPException, ConnectionError):
        call(web, "http://pay.shop/truncated", build_parent(4))
    call(quiet, "http://pay.shop/status/500", build_parent(5))
    eventually("quiet calls pay", lambda: call(quiet, "http://pay.shop/", build_parent(6, "01"))[0], 200)
    began = time.monotonic()
    for _ in range(200):
        call(web, "http://pay.shop/status/500", build_parent(7))
    call(web, "http://pay.shop/", build_parent(8, "01"))
    allowed = 21 + 5 * (time.monotonic() - began)

    for by in ("eu-web", "eu-pay"):
        assert collector.wait_for(by=by, trace=f"{1:032x}", is_error=False)["seconds"] > 1
        # envoyproxy/envoy#32114: a failure must set the span's status.
        collector.wait_for(by=by, trace=f"{2:032x}", is_error=True)
        collector.wait_for(by=by, trace=f"{4:032x}", is_error=True)
    eventually("the trace ID in the log", lambda: f'"trace_id":"{2:032x}"' in web.log.read_text())
    # istio/istio#50875: a reset by an external host must have a span. envoyproxy/envoy#22858: with its cause.
    reset = collector.wait_for(by="eu-web", trace=f"{3:032x}", is_error=True)
    assert reset["isthmus.response_flags"] and "secret" not in str(reset), reset
    collector.wait_for(by="eu-quiet", trace=f"{6:032x}")
    expect("at sampling 0", collector.find(by="eu-quiet", trace=f"{5:032x}"), [])
    expect("with b3: 0", collector.find(**{"url.path": "/status/501"}), [])
    collector.wait_for(by="eu-web", trace=f"{8:032x}")
    expect("traces named after a short ID", collector.find(trace=f"{9:032x}"), [])
    exported = 200 - read_counter(web, "isthmus_spans_skipped_total")
    assert collector.find(by="eu-web", trace=f"{7:032x}") and exported <= allowed, (exported, allowed)


def check_jaeger(site: Site) -> None:
    """Finds one failed and one slow request among 1,000, at the default sampling."""
    port = allocate_port()
    flag = f"--collector.zipkin.host-port=127.0.0.1:{port}"
    with Process(site.directory / "jaeger.log", "jaeger-all-in-one", flag) as jaeger:
        jaeger.wait_for_page(16686, "/api/services")
        web, _ = site.start_shop(f'telemetry.traces = "http://127.0.0.1:{port}/api/v2/spans"')
        paths = {400: "/status/500", 600: "/slow"}
        for number in range(1000):
            call(web, f"http://pay.shop{paths.get(number, '/')}", {"x-request-id": str(uuid.UUID(int=number))})

        def search() -> object:
            pages = [json.loads(run_program("sh", "-c", it)) for it in re.findall(r"^curl .*", GUIDE, re.M)]
            return [[(int(it["traceID"], 16), len(it["spans"])) for it in page["data"] or []] for page in pages]

        eventually("the traces and their spans", search, [[(number, 2)] for number in paths])
