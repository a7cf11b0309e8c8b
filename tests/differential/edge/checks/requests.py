"""What the ingress does with a request."""

import asyncio
import hashlib
import random
import re
import time
from contextlib import closing
from http.client import HTTPSConnection

from websockets.asyncio.client import connect

from differential.checks import eventually, expect
from differential.edge.checks.site import (
    BLOCKED_ADDRESS,
    BODY_BYTES_MAX,
    CLIENT_ADDRESS,
    TRUSTED_ADDRESS,
    VERSIONS,
    Site,
)
from differential.edge.lab import BLOG, PARTNER, SHOP, UNKNOWN, WIKI
from differential.edge.objects import NAMESPACE, Json, build_istio_objects, build_object, build_route, build_rule
from differential.mesh import allocate_port

ISTIO_PORT = 6443


def check_versions(site: Site) -> None:
    content = random.Random(1).randbytes(BODY_BYTES_MAX)
    file = site.lab.directory / "body"
    file.write_bytes(content)
    for option, version in VERSIONS.items():
        response = site.curl(f"https://{SHOP}/cart?item=1", option)
        expect(
            response.command, (response.facts["http_version"], response.received()["target"]), (version, "/cart?item=1")
        )
        response.expect_received_headers({"host": SHOP, "x-route": "shop"})
        site.curl(f"https://{SHOP}/", option, "--head").expect_status(200)
        for framing in ("x-framing: length", "transfer-encoding: chunked"):
            response = site.curl(f"https://{SHOP}/", option, "--data-binary", f"@{file}", "-H", framing)
            expect(response.command, response.received()["sha256"], hashlib.sha256(content).hexdigest())
    # With --http2, curl offers an upgrade to h2c.
    for option in ("--http1.0", "--http1.1", "--http2", "--http2-prior-knowledge"):
        site.curl(f"http://{BLOG}/", option).expect_received_headers({"x-route": "plain"})


def check_body_limit(site: Site) -> None:
    file = site.lab.directory / "large-body"
    file.write_bytes(bytes(BODY_BYTES_MAX + 1))
    for option in VERSIONS:
        for framing in ("x-framing: length", "transfer-encoding: chunked"):
            site.curl(f"https://{SHOP}/large", option, "--data-binary", f"@{file}", "-H", framing).expect_status(413)
    expect("whole requests at the application", site.application.targets.count("/large"), 0)


def check_misdirected(site: Site) -> None:
    for option in VERSIONS:
        site.curl(f"https://{SHOP}/", option, "-H", f"host: {BLOG}").expect_status(421)
        site.curl(f"https://{SHOP}/", option, "-H", f"host: {UNKNOWN}").expect_status(404)
        site.curl(f"https://{BLOG}/", option).expect_received_headers({"x-route": "blog"})
        response = site.curl(f"https://{SHOP}/", option, "-H", f"host: {SHOP.upper()}:443")
        response.expect_received_headers({"x-route": "shop"})


def check_redirect(site: Site) -> None:
    response = site.curl(f"http://{SHOP}/cart?item=1").expect_status(301)
    expect(response.command, response.headers["location"], [f"https://{SHOP}/cart?item=1"])
    site.curl(f"http://{SHOP}/cart", "--location").expect_received_headers({"x-forwarded-proto": "https"})


def check_paths(site: Site) -> None:
    forwarded = {
        "/public/a/../b": "/public/b",
        "/private/../public/./b?next=/../c": "/public/b?next=/../c",
        "/%70ublic/b": "/public/b",
        "/public/a%2Fb": "/public/a%2Fb",
        "/public/a//b;v=1": "/public/a//b;v=1",
    }
    refused = {
        "/private": 404,
        "/publicity": 404,
        "/public/../private": 404,
        "/public/%2e%2E/private": 404,
        "/public/..%2Fprivate": 400,
        "/public/..;/private": 400,
    }
    for option in VERSIONS:
        for path, target in forwarded.items():
            response = site.curl(f"https://{WIKI}{path}", option, "--path-as-is")
            expect(response.command, response.received()["target"], target)
        for path, status in refused.items():
            site.curl(f"https://{WIKI}{path}", option, "--path-as-is").expect_status(status)
    for path in ("/admin", "/a/../admin", "/%61dmin", "//admin", "/a/..%2Fadmin", "/a/..;/admin"):
        site.curl(f"http://{BLOG}{path}", "--path-as-is").expect_status(403)


def check_prefix_rewrite(site: Site) -> None:
    rewrite = {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/new"}}
    rule = build_rule("/old", "pay", {"type": "URLRewrite", "urlRewrite": rewrite})
    site.lab.apply("eu", [build_route("moved", ["wiki"], rule)])
    site.wait_for_status(200, f"https://{WIKI}/old")
    for rest in ("", "/", "/?page=2", "/a", "/a/"):
        response = site.curl(f"https://{WIKI}/old{rest}")
        expect(response.command, response.received()["target"], f"/new{rest}")


def check_missing_host(site: Site) -> None:
    site.lab.apply("eu", [build_route("probe", ["http"], build_rule("/probe", "pay"))])
    url = "http://127.0.0.1/probe"
    site.wait_for_status(200, url)
    for method in ("GET", "OPTIONS"):
        site.curl(url, "--http1.0", "-X", method, "-H", "Host:").expect_received_headers({"host": "127.0.0.1:80"})
    site.curl(url, "--http1.1", "-H", "Host:").expect_status(400)


def check_health_methods(site: Site) -> None:
    url = f"http://127.0.0.1:{site.ingress.admin}/healthz"
    for method in ("-XGET", "--head", "-XOPTIONS"):
        site.curl(url, "--http1.0", method, "-H", "Host:").expect_status(200)


def check_revoked_ingress(site: Site) -> None:
    url, revoke = f"http://127.0.0.1:{site.ingress.admin}/healthz", ["revoke", "workload", "eu-public"]
    site.lab.cli("eu", *revoke)
    try:
        site.wait_for_status(503, url)
    finally:
        site.lab.cli("eu", *revoke, "--undo")
    site.wait_for_status(200, url)
    site.wait_for_status(200, f"https://{SHOP}/")


def check_forwarded_ipv6(site: Site) -> None:
    for entry in ("2001:db8::7", "[2001:db8::7]:4000", "[2001:db8::7]"):
        response = site.curl(f"https://{SHOP}/", "--interface", TRUSTED_ADDRESS, "-H", f"x-forwarded-for: {entry}")
        response.expect_received_headers({"x-forwarded-for": "2001:db8::7"})


def check_forwarding_headers(site: Site) -> None:
    sent = {
        "x-forwarded-for": f"203.0.113.1, 203.0.113.2, {TRUSTED_ADDRESS}",
        "x-forwarded-proto": "http",
        "x-forwarded-host": "front.example",
        "x-real-ip": "203.0.113.3",
        "forwarded": "for=203.0.113.4",
        "x_forwarded_for": "203.0.113.5",
        "client-cert": ":AAAA:",
        "x-request-id": "chosen-by-client",
    }
    options = [word for name, value in sent.items() for word in ("-H", f"{name}: {value}")]
    replaced = {"x-forwarded-for": CLIENT_ADDRESS, "x-forwarded-proto": "https", "x-forwarded-host": SHOP}
    for option in VERSIONS:
        response = site.curl(f"https://{SHOP}/", option, "--interface", CLIENT_ADDRESS, *options)
        response.expect_received_headers(dict.fromkeys(sent.keys() - {"x-request-id"}) | replaced)
        expect("the client's request ID is kept", "chosen-by-client" in response.body, False)
        response = site.curl(f"https://{SHOP}/", option, "--interface", TRUSTED_ADDRESS, *options)
        response.expect_received_headers(
            {**sent, "x-forwarded-for": "203.0.113.2", "x_forwarded_for": None, "client-cert": None}
        )
    for source, claimed, status in [
        (BLOCKED_ADDRESS, CLIENT_ADDRESS, 403),
        (CLIENT_ADDRESS, BLOCKED_ADDRESS, 200),
        (TRUSTED_ADDRESS, BLOCKED_ADDRESS, 403),
    ]:
        site.curl(f"https://{SHOP}/", "--interface", source, "-H", f"x-forwarded-for: {claimed}").expect_status(status)


def check_error_responses(site: Site) -> None:
    for response in [
        site.curl(f"https://{SHOP}/missing").expect_status(500),
        site.curl(f"http://{BLOG}/admin").expect_status(403),
        # A service is not reachable by its name in the mesh, nor by using the ingress as a proxy.
        site.curl(f"http://{BLOG}/", "-H", f"host: pay.{NAMESPACE}").expect_status(404),
        site.curl(f"http://pay.{NAMESPACE}/", "--proxy", f"http://{BLOG}:80").expect_status(404),
    ]:
        body = re.sub(r"[A-Z][A-Za-z ]+\nrequest ID [0-9a-f-]{36}\n?", "REASON AND ID", response.body)
        expect(f"{response.command}: body", body, f"{response.status} REASON AND ID")
        expect(f"{response.command}: headers", [name for name in response.headers if "isthmus" in name], [])
    response = site.curl(f"http://pay.{NAMESPACE}/", "--proxy", f"http://{BLOG}:80", "--proxytunnel")
    expect(response.command, response.facts["http_connect"], 400)


def check_stalled_body(site: Site) -> None:
    def leave_and_list_failures() -> list[str]:
        with closing(HTTPSConnection(SHOP, timeout=30, context=site.lab.build_client_context())) as connection:
            for path, body in [("fast", b"##")] * 20 + [("stall", b"#")]:
                connection.request("GET", f"/files/{path}")
                response = connection.getresponse()
                expect(path, (response.status, response.read(len(body))), (200, body))
            time.sleep(3)
        rows = site.lab.query("eu", "top")["rows"]
        return [reason for row in rows if row["service"] == f"files.{NAMESPACE}" for reason in row["failed"]]

    site.wait_for_status(200, f"https://{SHOP}/files/fast")
    # Each attempt stalls again: on a busy machine, one wait may not be unusually long.
    eventually("`top` counts caller-left", lambda: "caller-left" in leave_and_list_failures())


def check_websocket(site: Site) -> None:
    """The threads of `websockets.sync` race on a TLS connection."""
    asyncio.run(asyncio.wait_for(exchange_messages(site), 120))


async def exchange_messages(site: Site) -> None:
    async with connect(f"wss://{SHOP}/chat", ssl=site.lab.build_client_context(), open_timeout=30) as connection:
        # Together they exceed the limit for a request body, which must not apply.
        messages: list[str | bytes] = ["hello", *[random.Random(1).randbytes(BODY_BYTES_MAX // 2)] * 3]
        for message in messages:
            await connection.send(message)
            expect("the echo equals the message", await connection.recv() == message, True)
    expect("close code", connection.close_code, 1000)


def check_istio_gateway(site: Site) -> None:
    def build_server(number: int, protocol: str, **tls: object) -> Json:
        return {"port": {"number": number, "name": protocol.lower(), "protocol": protocol}, "hosts": [SHOP], "tls": tls}

    servers = [
        build_server(ISTIO_PORT, "HTTPS", mode="SIMPLE", credentialName="site"),
        build_server(ISTIO_PORT + 1, "HTTP", httpsRedirect=True),
    ]
    gateway = {"selector": {"istio": "ingressgateway"}, "servers": servers}
    destination = {"host": f"pay.{NAMESPACE}.svc.cluster.local", "port": {"number": 80}}
    rule = {"match": [{"uri": {"prefix": "/v1/"}}], "rewrite": {"uri": "/"}, "route": [{"destination": destination}]}
    routes = {"hosts": [SHOP], "gateways": ["old"], "http": [rule]}
    objects: dict[str, Json] = {"Gateway": gateway, "VirtualService": routes}
    site.lab.apply("eu", [build_object("networking.istio.io/v1", kind, "old", objects[kind]) for kind in objects])
    site.ensure_istio_ingress()
    site.wait_for_status(200, f"https://{SHOP}:{ISTIO_PORT}/v1/cart")
    expect("rewritten path", site.curl(f"https://{SHOP}:{ISTIO_PORT}/v1/cart").received()["target"], "/cart")
    site.curl(f"https://{SHOP}:{ISTIO_PORT}/v2/cart").expect_status(404)
    site.curl(f"http://{SHOP}:{ISTIO_PORT + 1}/v1/cart").expect_status(301)
    site.curl(f"http://{SHOP}:{ISTIO_PORT + 1}/", "--request-target", "/v1/cart?city=Zürich").expect_status(301)


def check_external_destination(site: Site) -> None:
    host, port = f"api.{PARTNER}", allocate_port()
    site.ensure_istio_ingress()
    for destination, status in {"pay": 200, host: 503}.items():
        output = site.lab.apply("eu", build_istio_objects("external", port, destination))
        expect(f"a warning in {output!r}", "no ServiceEntry" in output, status == 503)
        site.wait_for_status(status, f"http://{SHOP}:{port}/")
