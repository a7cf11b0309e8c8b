"""An InferencePool behind the ingress."""

import json
from contextlib import closing
from dataclasses import replace

from differential.checks import expect
from differential.istio_tasks import network
from differential.istio_tasks.applications import Application, Handler
from differential.istio_tasks.client import Request, expect_always, expect_outcomes
from differential.istio_tasks.objects import (
    ISTHMUS,
    NETWORKING,
    PUBLIC,
    Json,
    build_destination_rule,
    build_gateway,
    build_object,
    build_route,
)
from differential.istio_tasks.picker import DESTINATION, Picker
from differential.istio_tasks.site import SHOP, Site
from differential.mesh import HOST_ADDRESS, allocate_port

GROUP = "inference.networking.k8s.io"
FIRST, SECOND, STRANGER = network.PARTNER_ADDRESS, network.BANK_ADDRESS, network.OUTSIDE_ADDRESS
TO_POOL: Json = {"backendRefs": [{"group": GROUP, "kind": "InferencePool", "name": "chat"}]}


class ModelHandler(Handler):
    def do_POST(self) -> None:
        self.server.paths.append(self.path)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.respond(200, [self.headers["x-picked"], body.decode()])


def build_entry(name: str, address: str, app: str) -> Json:
    return build_object(NETWORKING, "WorkloadEntry", name, address=address, labels={"app": app})


def build_pool(**picker: object) -> Json:
    picker |= {"name": "picker", "port": {"number": 9002}}
    spec = {"selector": {"matchLabels": {"app": "chat"}}, "targetPorts": [{"number": 8000}, {"number": 8001}]}
    return build_object(f"{GROUP}/v1", "InferencePool", "chat", endpointPickerRef=picker, **spec)


def check_inference_pool(site: Site) -> None:
    port = allocate_port()
    first, second, other_port, dead = f"{FIRST}:8000", f"{SECOND}:8000", f"{FIRST}:8001", f"{SECOND}:8001"
    stranger, unlisted_port = f"{STRANGER}:8000", f"{FIRST}:8002"
    with network.enter_outside():
        names = first, second, other_port, stranger, unlisted_port
        servers = {it: Application(it, it.split(":")[0], int(it.split(":")[1]), handler=ModelHandler) for it in names}

    def ask(pick: str, body: str = "alias", path: str = "/v1/completions") -> Request:
        url, headers = f"http://{SHOP}:{port}{path}", {"x-pick": pick, DESTINATION: second}
        return Request(url, headers, "POST", network.dial_from_outside, body=body.encode())

    hasty, slow = (
        {"matches": [{"path": {"value": "/hasty"}}], "timeouts": {"request": "1s"}},
        ask("hang", path="/hasty"),
    )
    with closing(Picker(site.write_secret("shop/picker", "picker.shop.svc.cluster.local").bundle)) as picker:
        ports = [{"name": "grpc", "port": 9002, "targetPort": picker.port, "protocol": "http2"}]
        site.put(
            build_entry("picker", HOST_ADDRESS, "picker"),
            build_object(ISTHMUS, "ServiceSelector", "picker", selector={"app": "picker"}, accounts=[], ports=ports),
            build_destination_rule("picker", trafficPolicy={"tls": {"mode": "SIMPLE"}}),
        )
        site.put(build_entry("first", FIRST, "chat"), build_entry("second", SECOND, "chat"))
        site.put(build_entry("stranger", STRANGER, "other"), build_pool())
        site.put(build_gateway(port, "HTTP"), build_route(PUBLIC, TO_POOL, TO_POOL | hasty))
        expect_always("the picked member", *[(ask(it), it) for it in (first, second, other_port)])
        expect_always("without a body", (ask(first, ""), first))
        _, body = ask(first, "alias " * 50_000).send()
        expect("the picker's header and body", json.loads(body) == ["yes", "real-model " * 50_000], True)
        expect_outcomes("a list", (ask(f"{stranger},{dead},{other_port}"), other_port))
        failures = [ask(stranger), ask(unlisted_port), ask("nonsense"), slow]
        expect_outcomes("FailClose", (ask("shed"), 429), *[(it, 503) for it in failures])
        site.put(build_pool(failureMode="FailOpen"), build_entry("second", SECOND, "other"))
        expect_always("a former member", (ask(second), first))
        expect_outcomes("FailOpen", (ask("shed"), 429), *[(it, first) for it in failures])
        closed = build_pool()
        closed["spec"]["targetPorts"] = [{"number": 8003}]
        policy = build_object(
            ISTHMUS, "FailoverPolicy", "chat", service="chat-inference", fallback=[{"service": "ledger"}]
        )
        site.put(closed, policy)
        expect_always("the fallback of ejected members", (replace(ask(f"{FIRST}:8003", ""), method="GET"), "ledger"))
        site.put(build_pool(failureMode="FailOpen"))
    expect_outcomes("FailOpen without a picker", (ask(other_port), first))
    expect("the original request", json.loads(ask(first).send()[1]), [None, "alias"])
    site.put(build_pool())
    expect_outcomes("FailClose without a picker", (ask(first), 503))
    expect("requests outside the pool", servers[stranger].paths + servers[unlisted_port].paths, [])


def check_missing_pool(site: Site) -> None:
    port, ports = allocate_port(), [{"name": "http", "port": 80, "targetPort": 8004}]
    with network.enter_outside():
        Application("member", FIRST, 8004)
    direct = {"matches": [{"path": {"value": "/direct"}}], "backendRefs": [{"name": "chat-inference", "port": 80}]}
    site.put(
        build_entry("first", FIRST, "chat"),
        build_object(ISTHMUS, "ServiceSelector", "chat-inference", selector={"app": "chat"}, accounts=[], ports=ports),
        build_gateway(port, "HTTP"),
        build_route(PUBLIC, TO_POOL, direct),
    )
    service, pool = (Request(f"http://{SHOP}:{port}{it}", dial=network.dial_from_outside) for it in ("/direct", "/"))
    expect_outcomes("only its service exists", (service, "member"), (pool, 500))
