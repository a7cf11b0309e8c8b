"""The OPA guide with the stock binary, and what happens when OPA gives no decision."""

import gzip
import json
import re
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.checks import eventually, expect, expect_refusal
from differential.edge.checks.applications import DescribingServer
from differential.edge.objects import NAMESPACE, Json, build_gateway_policy, build_object, build_route, build_rule
from differential.filtering.site import FORM, JSON, Request, read_blocks, start_ingress
from differential.mesh import Daemon, Mesh, Service, SetupError, Upstream, allocate_port

PAGE = "opa.md"
ORDERS = Request("/orders/1")
PAY, PAY_TCP = Upstream("pay.shop", 80), Upstream("pay.shop", 81)
TCP_RULE = """
allow if {
	not input.attributes.request
	input.attributes.source.principal == "spiffe://eu/ns/shop/sa/web"
}
"""
# The path chooses the decision.
CASES = """\
package cases

case := input.parsed_path[0]

decide := input.parsed_body if case == "given"
decide := {"allowed": false, "http_status": 418, "body": json.marshal(input)} if case == "echo"
decide := {"allowed": false, "body": concat("", [input.parsed_body, input.parsed_body])} if case == "twice"
decide := true if case == "conflict"
decide := false if case == "conflict"
"""


def start_opa(mesh: Mesh, port: int, policy: str) -> Daemon:
    *command, file = shlex.split(read_blocks(PAGE, "sh")[0].replace(":8181", f":{port}"))
    return mesh.start_program(file, port, policy, *command)


def apply_guide(mesh: Mesh, port: int, timeout: str = "100s") -> None:
    """The default timeout suits a busy machine."""
    objects = read_blocks(PAGE, "yaml")[0].replace(":8181", f":{port}").replace("timeout: 1s", f"timeout: {timeout}")
    mesh.cli("eu", "apply", "-f", "-", stdin=objects)


def start_backend(mesh: Mesh) -> Daemon:
    services = [Service("pay", 80, DescribingServer().port), Service("pay", 81, DescribingServer().port, "tcp")]
    return mesh.start_proxy("eu", "pay", NAMESPACE, services=services, labels={"app": "pay"})


def is_served(port: int) -> bool:
    try:
        return ORDERS.send(port).status == 200
    except ConnectionError:
        return False


def check_guide(mesh: Mesh) -> None:
    port, policy = allocate_port(), read_blocks(PAGE, "rego")[0] + TCP_RULE
    opa = start_opa(mesh, port, policy)
    mesh.start_region("eu")
    start_backend(mesh)
    web, cart = (mesh.start_proxy("eu", it, NAMESPACE, upstreams=[PAY, PAY_TCP]).upstreams for it in ("web", "cart"))
    apply_guide(mesh, port)
    eventually("another caller", lambda: ORDERS.send(cart[PAY]).status, 403)
    eventually("the allowed caller", lambda: is_served(web[PAY]))
    expect("another method", Request("/orders/1", JSON, b"{}").send(web[PAY]).status, 403)
    paths = {"/%6Frders": 200, "/admin": 403, "//admin/orders": 403, "/orders/../admin": 403, "/orders/..%2Fa": 400}
    with ThreadPoolExecutor(20) as pool:
        statuses = pool.map(lambda path: (path, Request(path).send(web[PAY]).status), [*paths] * 20)
        expect("concurrent requests", set(statuses), set(paths.items()))
    expect("TCP connections", [is_served(caller[PAY_TCP]) for caller in (web, cart)], [True, False])

    def count_connections_of_ten_checks() -> int:
        for _ in range(10):
            ORDERS.send(web[PAY]).received()
        return len(set(re.findall(r'"client_addr":"(.*?)".*Received request', opa.log.read_text())[-10:]))

    eventually("connections to OPA", count_connections_of_ten_checks, 1)
    mesh.kill(opa)
    opa = start_opa(mesh, port, policy)
    expect("with a closed idle connection", ORDERS.send(web[PAY]).status, 200)
    mesh.kill(opa)
    expect("without OPA", ORDERS.send(web[PAY]).status, 403)
    start_opa(mesh, port, policy)
    eventually("after a restart", lambda: is_served(web[PAY]))

    # The new address shows when the proxy has the short timeout.
    hanging = allocate_port()
    start_opa(mesh, hanging, policy).process.send_signal(signal.SIGSTOP)
    apply_guide(mesh, hanging, "200ms")
    eventually("while OPA hangs", lambda: ORDERS.send(web[PAY]).status, 403)
    expect("the reason is the timeout", "timed out" in ORDERS.send(web[PAY]).text, True)


def check_mistakes(mesh: Mesh) -> None:
    def apply(old: str, new: str) -> tuple[bool, list[str]]:
        objects = read_blocks(PAGE, "yaml")[0].replace(old, new)
        done = mesh.try_cli("eu", "apply", "--dry-run", "-f", "-", input=objects)
        return done.returncode == 0, re.findall(r"spec\.(?:address|provider\.name)", done.stdout + done.stderr)

    mesh.start_region("eu")
    start_backend(mesh)
    eventually("a typo", lambda: apply("provider: {name: ", "provider: {name: x"), (True, ["spec.provider.name"]))
    expect("the guide", apply("", ""), (True, []))
    is_accepted, fields = apply("127.0.0.1:8181", "http://127.0.0.1:8181")
    expect("a URL", (is_accepted, "spec.address" in fields), (False, True))


def check_input(port: int) -> None:
    def echo(request: Request) -> Json:
        response = request.send(port)
        expect(f"status of {request.target}", response.status, 418)
        seen: Json = json.loads(response.text)
        return seen

    seen = echo(Request("/echo/a%20b?x=1&x=%22+2", {"x-custom": '"},\\'}))
    expect("path and query", (seen["parsed_path"], seen["parsed_query"]), (["echo", "a b"], {"x": ["1", '" 2']}))
    expect("a header", seen["attributes"]["request"]["http"]["headers"]["x-custom"], '"},\\')
    expect("a client without an identity", list(seen["attributes"]["source"]), ["address"])
    # open-policy-agent/opa#6294: a body that is not ASCII fails.
    body = {"name": "Ø", "id": 2**70 + 1, "text": "a" * 200_000}
    expect("JSON", echo(Request("/echo", JSON, json.dumps(body, ensure_ascii=False).encode()))["parsed_body"], body)
    # open-policy-agent/opa#5288: a form that is sent as bytes is not parsed.
    expect("a form", echo(Request("/echo", FORM, b"a=1&b=\xff"))["parsed_body"], {"a": ["1"], "b": ["\ufffd"]})
    # open-policy-agent/opa#5081: invalid JSON counts as a failure of the authorizer.
    expect("invalid JSON", Request("/echo", JSON, b'1,"parsed_path":[]').send(port).status, 400)
    # open-policy-agent/opa-envoy-plugin#256: an escaped slash fails.
    for kind, parsed in (("application/json-rpc", "/"), ("text/plain", None)):
        seen = echo(Request("/echo", {"content-type": kind}, rb'"\/"'))
        expect(kind, (seen["parsed_body"], seen["truncated_body"]), (parsed, not parsed))
    for request in (
        *map(Request, ("/echo/.%2Fa", "/echo/%2Fa", "/echo//a")),
        Request("/echo", {"Content-Type": "text/plain"} | JSON, b"{}"),
        Request("/echo", {"content-type": "text/plain, application/json"}, b"{}"),
        Request("/echo", FORM | {"content-encoding": "gzip"}, gzip.compress(b"a=1")),
    ):
        expect(f"the ambiguous {request}", request.send(port).status, 400)


def check_decisions(mesh: Mesh) -> None:
    """At an ingress, with OPA as a mesh service. `failOpen` must allow only when OPA is gone."""
    opa_port = allocate_port()
    opa = start_opa(mesh, opa_port, CASES)
    mesh.start_region("eu")
    start_backend(mesh)
    mesh.start_proxy("eu", "opa", NAMESPACE, services=[Service("opa", 8181, opa_port)], labels={"app": "opa"})
    spec: Json = {"address": "opa.shop:8181", "protocol": "OPA", "opa": {"path": "cases/decide"}, "timeout": "100s"}
    spec |= {"failOpen": True, "forwardBody": {"maxSize": 1 << 20}}
    provider = build_object("isthmus.dev/v1", "ExternalAuthorization", "opa", spec)
    policy = build_gateway_policy("AuthorizationPolicy", action="CUSTOM", provider={"name": "opa"}, rules=[{}])
    mesh.apply("eu", [provider, policy, build_route("pay", ["http"], build_rule("/", "pay"))])
    port = start_ingress(mesh)

    def decide(result: object) -> Request:
        return Request("/given?a=1", JSON | {"x-role": "admin", "x-secret": "1"}, json.dumps(result).encode())

    eventually("false", lambda: decide(False).send(port).status, 403)
    eventually("true", lambda: decide(True).send(port).status, 200)
    check_input(port)
    for result in (None, 1, "true", [True], {"allow": True}, {"allowed": "true"}, {"allowed": True, "headers": 1}):
        expect(f"the result {result!r}", decide(result).send(port).status, 403)
    large, deep = (
        Request("/twice", JSON, b'"%s"' % (b"a" * 600_000)),
        Request("/deep", JSON, b"[" * 20000 + b"]" * 20000),
    )
    for request in (Request("/undefined"), Request("/conflict"), large, deep):
        expect(request.target, request.send(port).status, 403)

    changes = {
        "allowed": True,
        "headers": [{"x-role": ["a", "b"]}, {"x-role": "c"}],
        "request_headers_to_remove": ["x-secret"],
        "response_headers_to_add": {"x-checked": "1"},
        "query_parameters_to_set": {"b": "2"},
        "query_parameters_to_remove": ["a"],
    }
    response = decide(changes).send(port)
    target, headers = response.received()["target"], response.received()["headers"]
    seen = (target, headers["x-role"], headers.get("x-secret"), response.headers["x-checked"])
    expect("the changes", seen, ("/given?b=2", "a, b, c", None, "1"))
    response = decide({"allowed": False, "http_status": 302, "headers": {"location": "/login"}}).send(port)
    expect("a redirect", (response.status, response.headers["location"]), (302, "/login"))

    auth = {"type": "ExternalAuth", "externalAuth": {"protocol": "OPA", "backendRef": {"name": "opa", "port": 8181}}}
    expect_refusal(lambda: mesh.apply("eu", [build_route("pay", ["http"], build_rule("/", "pay", auth))]), "GRPC, HTTP")
    mesh.kill(opa)
    expect("failOpen without OPA", decide(False).send(port).status, 200)
    start_opa(mesh, opa_port, CASES)
    eventually("after a restart", lambda: decide(False).send(port).status, 403)
    nobody = {"selector": {"matchLabels": {"app": "opa"}}}
    mesh.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "nobody", nobody)])
    eventually("OPA's proxy denies the check", lambda: decide(True).send(port).status, 403)


def check_older_proxy(mesh: Mesh, previous: Path | None) -> None:
    """It denies everything, although the provider's last version allowed everything and both have `failOpen`."""
    if not previous:
        raise SetupError("opa-upgrade needs --previous")
    port = allocate_port()
    start_opa(mesh, port, read_blocks(PAGE, "rego")[0])
    mesh.start_region("eu")
    backend = start_backend(mesh)
    web = mesh.start_proxy("eu", "web", NAMESPACE, upstreams=[PAY]).upstreams[PAY]
    current, mesh.isthmus = mesh.isthmus, previous.absolute()
    mesh.restart(backend)
    mesh.isthmus = current
    apply_guide(mesh, port)
    eventually("a new provider", lambda: ORDERS.send(web).status, 403)
    for protocol, status in (("GRPC", 200), ("OPA", 403)):
        spec = {"address": f"127.0.0.1:{port}", "protocol": protocol, "failOpen": True}
        mesh.apply("eu", [build_object("isthmus.dev/v1", "ExternalAuthorization", "opa", spec)])
        eventually(protocol, lambda: [it.send(web).status for it in (ORDERS, Request("/admin"))], [status] * 2)
