"""Requests to an ingress that does not change."""

import hashlib
import json
import signal
import socket

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from h2.connection import H2Connection

from differential.checks import expect
from differential.edge.clients.compare import expect_no_differences, expect_same_as_direct, find_differences
from differential.edge.clients.curl import write_body
from differential.edge.clients.deployment import (
    BACKEND_NAMESPACE,
    LISTENERS,
    Deployment,
    build_backend,
    build_main_route,
)
from differential.edge.clients.grpc_application import SERVICE
from differential.edge.clients.streams import OpenStreams
from differential.edge.clients.target import TIMEOUT_SECONDS, Ports, Target, Transport
from differential.edge.lab import SHOP
from differential.edge.objects import NAMESPACE, Json, build_gateway_policy, build_object, build_route
from differential.mesh import Daemon, Upstream

ISSUER = "https://id.example"


def check_same_as_direct(deployment: Deployment) -> None:
    """Covers fetches, forms, CORS, WebSockets, server-sent events, uploads, downloads and gRPC calls."""
    deployment.start_ingress()
    for ports in (deployment.envoy, deployment.ingress):
        clients = deployment.open_clients(ports)
        expect_same_as_direct(deployment, clients)
        OpenStreams(deployment.feed, clients).expect_completion("without a change")


def check_large_upload(deployment: Deployment) -> None:
    """100 MB arrive with the default settings."""
    deployment.start_ingress()
    file = write_body(deployment.lab, 100_000_000)
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    for curl in deployment.open_curls(deployment.ingress):
        response = curl.request("/upload", "--upload-file", file)
        expect(f"100 MB to {curl.target}: status and error", (response["status"], response.get("error")), (200, None))
        expect(f"100 MB to {curl.target}: digest", response["body"]["sha256"], digest)


def check_upload_window(deployment: Deployment) -> None:
    """The figure `upload` without a clock: 20 MB a second from 50 ms away need 1 MB in flight."""
    deployment.start_ingress()
    client, sent, widest = H2Connection(), 0, 0
    client.initiate_connection()
    client.send_headers(1, [(":method", "PUT"), (":scheme", "http"), (":authority", SHOP), (":path", "/upload")])
    with socket.create_connection((SHOP, deployment.ingress.plain), TIMEOUT_SECONDS) as connection:
        while widest < 1_000_000:
            expect(f"the window, {widest} bytes so far, reaches 1 MB within 20 MB", sent < 20_000_000, True)
            while size := min(client.local_flow_control_window(1), client.max_outbound_frame_size):
                client.send_data(1, bytes(size))
                sent += size
            connection.sendall(client.data_to_send())
            data = connection.recv(65536)
            expect("the connection is open", bool(data), True)
            client.receive_data(data)
            widest = max(widest, min(client.remote_settings.initial_window_size, client.outbound_flow_control_window))


def start_grpc_web_port(deployment: Deployment, port: int) -> Daemon:
    def build_rule(prefix: str, service: str) -> Json:
        destination = {"host": f"{service}.{BACKEND_NAMESPACE}.svc.cluster.local", "port": {"number": 80}}
        return {"match": [{"uri": {"prefix": prefix}}], "route": [{"destination": destination}]}

    server = {"port": {"number": port, "name": "web", "protocol": "GRPC-WEB"}, "hosts": ["*"]}
    rules = [build_rule(f"/{SERVICE}", "http2"), build_rule("/", "web")]
    specs: dict[str, Json] = {
        "Gateway": {"selector": {"istio": "ingressgateway"}, "servers": [server]},
        "VirtualService": {"hosts": ["*"], "gateways": ["web"], "http": rules},
    }
    deployment.apply(*(build_object("networking.istio.io/v1", kind, "web", spec) for kind, spec in specs.items()))
    return deployment.lab.start_ingress("eu", "istio", NAMESPACE, 'workload.labels = {istio = "ingressgateway"}')


def check_grpc_web(deployment: Deployment) -> None:
    """Tries each reason to translate on its own. Envoy is the reference, because the application speaks only gRPC."""
    deployment.start_ingress()
    plain, istio = Transport(is_http2=False, is_tls=False), Ports("a GRPC-WEB port")
    expected = deployment.open_page(Target(deployment.envoy, plain)).run_grpc_web_cases()
    expect("messages through Envoy", expected["text call"].get("messages"), ["hello"])
    istio_ingress = start_grpc_web_port(deployment, istio.plain)
    pages = deployment.open_pages(deployment.ingress)
    differences: list[str] = []
    for page in [deployment.open_page(Target(istio, plain)), *pages]:
        differences += find_differences(page, page.run_grpc_web_cases(), expected)
    deployment.lab.kill(istio_ingress)
    rule = {"matches": [{"method": {"service": SERVICE}}]} | build_backend("http2")
    deployment.apply(build_route("calls", LISTENERS, rule, kind="GRPCRoute"))
    deployment.delete(build_main_route())
    deployment.wait_for_status(404)
    for page in pages:
        differences += (f"GRPCRoute: {line}" for line in find_differences(page, page.run_grpc_web_cases(), expected))
    expect_no_differences(differences)


def check_preflight(deployment: Deployment) -> None:
    """The route has a CORS policy, and the Gateway requires a token, which no preflight has."""
    deployment.start_ingress()
    pages = deployment.open_pages(deployment.ingress)
    key = ec.generate_private_key(ec.SECP256R1())
    keys = json.dumps({"keys": [jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True)]})
    token = jwt.encode({"iss": ISSUER, "sub": "ada"}, key, "ES256")
    origins = sorted({page.target.url for page in pages})
    cors: Json = {"allowOrigins": origins, "allowMethods": ["PUT"], "allowHeaders": ["authorization"]}
    deployment.apply(
        build_main_route("main", {"type": "CORS", "cors": cors | {"allowCredentials": True}}),
        build_gateway_policy("RequestAuthentication", jwtRules=[{"issuer": ISSUER, "jwks": keys}]),
    )
    rule = {"from": [{"source": {"requestPrincipals": ["*"]}}]}
    deployment.apply(build_gateway_policy("AuthorizationPolicy", rules=[rule]))
    deployment.wait_for_status(403)
    deployment.requests.clear()
    for page in pages:
        for path, sent, status in [("/valid", token, 200), ("/missing", "", 403), ("/invalid", "a.b.c", 401)]:
            result = page.evaluate(f"putAcrossOrigins('{path}', '{sent}').then(({{status}}) => status, String)")
            expect(f"PUT {path} to {page.target}", result, status)
    asking = ["-H", "access-control-request-method: PUT"]
    for curl in deployment.open_curls(deployment.ingress):
        response = curl.request("/other-origin", "-X", "OPTIONS", "-H", "origin: https://other.example", *asking)
        expect("another origin is allowed", "access-control-allow-origin" in response["headers"], False)
        for options in (["-X", "OPTIONS"], asking):
            response = curl.request("/no-preflight", "-H", f"origin: {origins[0]}", *options)
            expect(f"curl {' '.join(options)} to {curl.target}", response["status"], 403)
    expect("requests at the application", deployment.requests, ["PUT /valid"] * len(pages))


def check_deadlines(deployment: Deployment) -> None:
    """Each proxy is paused in turn, as on a busy machine, so that it reads the calls together with their resets."""
    ingress, upstream = deployment.start_ingress(), Upstream(f"grpc.{BACKEND_NAMESPACE}", 80)
    caller = deployment.lab.start_proxy("eu", "caller", NAMESPACE, upstreams=[upstream])
    [envoy] = (daemon for daemon in deployment.lab.daemons if daemon.name == "envoy")
    sidecar = Target(Ports("a sidecar", caller.upstreams[upstream]), Transport(is_http2=True, is_tls=False))
    for proxy, channels in [
        (envoy, deployment.open_channels(deployment.envoy)),
        (ingress, deployment.open_channels(deployment.ingress)),
        (caller, [deployment.open_channel(sidecar)]),
        (deployment.sidecar, deployment.open_channels(deployment.ingress)),
    ]:
        streams = OpenStreams(deployment.feed, channels)
        proxy.process.send_signal(signal.SIGSTOP)
        try:
            codes = {code for channel in channels for code in channel.expire_calls(60)}
        finally:
            proxy.process.send_signal(signal.SIGCONT)
        expect(f"codes of the calls that expired at {proxy.name}", codes, {"DEADLINE_EXCEEDED"})
        streams.expect_flowing(f"after calls expired at the paused {proxy.name}")
        for channel in channels:
            channel.expire_calls(60)
        streams.expect_completion(f"after calls expired at the running {proxy.name}")
    deployment.lab.kill(caller)
