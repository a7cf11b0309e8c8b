"""Traffic from clients outside the mesh."""

import hashlib
import json
import ssl
from dataclasses import replace
from urllib.parse import quote

from differential.checks import eventually, expect
from differential.edge.certificates import Authority
from differential.istio_tasks.client import CLOSED, Request, expect_outcomes
from differential.istio_tasks.entrances import open_istio_entrance
from differential.istio_tasks.network import dial_from_outside
from differential.istio_tasks.objects import (
    CATALOG_SERVICE,
    LEDGER_SELECTOR,
    NETWORKING,
    PUBLIC,
    ROOT,
    SECURITY,
    Json,
    build_gateway,
    build_istio_gateway,
    build_object,
    build_policy,
    build_port,
    build_route,
    build_server,
    build_virtual_service,
    forward_to,
    match_operation,
    match_source,
    route_to,
)
from differential.istio_tasks.site import (
    CATALOG,
    LEDGER,
    LEDGER_PORT,
    LEDGER_SIDECAR_PORT,
    LEDGER_TCP_PORTS,
    SHOP,
    Site,
)
from differential.mesh import HOST_ADDRESS, allocate_port

XFCC = "x-forwarded-client-cert"
BLOG = "blog.shop.example"
MATCH_ORDERS = {"matches": [{"path": {"type": "PathPrefix", "value": "/orders"}}]}


def visit(port: int, path: str = "/", host: str = SHOP, tls: ssl.SSLContext | None = None) -> Request:
    return Request(f"{'https' if tls else 'http'}://{host}:{port}{path}", dial=dial_from_outside, tls=tls)


def expect_only_orders(port: int) -> None:
    routed, other_path, other_host = visit(port, "/orders/7"), visit(port, "/admin"), visit(port, "/orders/7", BLOG)
    expect_outcomes("one host and prefix", (routed, "ledger"), (other_path, 404), (other_host, 404))


def expect_mutual_tls(site: Site, port: int) -> None:
    client = site.write_secret("outside/client", "client.example")
    known, anonymous = visit(port, tls=site.build_tls(client)), visit(port, tls=site.tls)
    expect_outcomes("with and without a client certificate", (known, "ledger"), (anonymous, CLOSED))


def serve_mutual_tls(site: Site, port: int) -> None:
    site.write_secret(f"{ROOT}/mutual", SHOP)
    gateway = build_istio_gateway(build_server(port, "HTTPS", SHOP, mode="MUTUAL", credentialName="mutual"))
    site.put(gateway, build_virtual_service(SHOP, gateways=["front"], http=[route_to("ledger", 80)]))


def serve_https_listener(site: Site, **tls: object) -> int:
    port = allocate_port()
    site.write_secret("shop/listener", SHOP)
    tls |= {"mode": "Terminate", "certificateRefs": [{"name": "listener"}]}
    allowed = {"namespaces": {"from": "Selector", "selector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}}}
    gateway = build_gateway(port, "HTTPS", hostname=SHOP, tls=tls, allowedRoutes=allowed)
    site.put(gateway, build_route(PUBLIC, forward_to("ledger"), hostnames=[SHOP]))
    return port


def check_ingress_gateways(site: Site) -> None:
    port = allocate_port()
    rule = {"match": [{"uri": {"prefix": "/refunds"}}, {"uri": {"prefix": "/orders"}}]} | route_to("ledger", 80)
    site.put(build_istio_gateway(build_server(port, "HTTP", SHOP)))
    site.put(build_virtual_service(SHOP, gateways=["front"], http=[rule]))
    expect_only_orders(port)
    open_istio_entrance(site, rule, port=port)
    expect_outcomes("any host", (visit(port, "/orders", HOST_ADDRESS), "ledger"))


def check_gateway_api(site: Site) -> None:
    port = allocate_port()
    modifier = {"type": "RequestHeaderModifier", "requestHeaderModifier": {"add": [{"name": "x-lane", "value": "7"}]}}
    rule = MATCH_ORDERS | forward_to("ledger") | {"filters": [modifier]}
    gateway = build_gateway(port, "HTTP", hostname="*.shop.example", allowedRoutes={"namespaces": {"from": "All"}})
    site.put(gateway, build_route(PUBLIC, rule, hostnames=[SHOP]), build_route(CATALOG_SERVICE, rule))
    expect_only_orders(port)
    eventually("the header from the ingress", lambda: visit(port, "/orders").fetch_forwarded_header("x-lane"), "7")
    eventually("the header in the mesh", lambda: Request(f"{CATALOG}/orders").fetch_forwarded_header("x-lane"), "7")


def check_secure_gateways(site: Site) -> None:
    port, services = allocate_port(), {SHOP: "ledger", BLOG: "catalog-new"}
    for host, service in services.items():
        site.write_secret(f"{ROOT}/{service}", host)
        site.put(build_virtual_service(host, gateways=["front"], http=[route_to(service, 80)]))
    servers = [build_server(port, "HTTPS", host, mode="SIMPLE", credentialName=services[host]) for host in services]
    site.put(build_istio_gateway(*servers))
    shop = visit(port, tls=site.tls)
    expect_outcomes("two hosts", (shop, "ledger"), (visit(port, host=BLOG, tls=site.tls), "new"))
    successor = Authority(site.directory / "successor.pem")
    site.write_secret(f"{ROOT}/ledger", SHOP, authority=successor)
    renewed = visit(port, tls=ssl.create_default_context(cafile=successor.file))
    expect_outcomes("a replaced Secret", (renewed, "ledger"), (shop, CLOSED))
    serve_mutual_tls(site, port)
    expect_mutual_tls(site, port)
    expect_outcomes("Gateway API", (visit(serve_https_listener(site), tls=site.tls), "ledger"))


def check_terminate_mode(site: Site) -> None:
    port = serve_https_listener(site, options={"gateway.istio.io/tls-terminate-mode": "MUTUAL"})
    expect_mutual_tls(site, port)


def check_sni_passthrough(site: Site) -> None:
    istio, gateway_api = allocate_port(), allocate_port()
    rule = {"match": [{"port": istio, "sniHosts": [SHOP]}]} | route_to("ledger", 443)
    site.put(
        build_istio_gateway(build_server(istio, "HTTPS", SHOP, mode="PASSTHROUGH")),
        build_virtual_service(SHOP, gateways=["front"], tls=[rule]),
        build_gateway(gateway_api, "TLS", hostname=SHOP, tls={"mode": "Passthrough"}),
        build_route(PUBLIC, forward_to("ledger", 443), kind="TLSRoute", hostnames=[SHOP]),
    )
    expect_outcomes("both Gateways", *[(visit(port, tls=site.tls), "ledger-tls") for port in (istio, gateway_api)])


def check_kubernetes_ingress(site: Site) -> None:
    path = {"path": "/orders", "pathType": "Prefix", "backend": {"service": {"name": "ledger", "port": {"number": 80}}}}
    rules = [{"host": SHOP, "http": {"paths": [path]}}]
    ingress = build_object("networking.k8s.io/v1", "Ingress", "orders", ingressClassName="istio", rules=rules)
    report = site.cli("eu", "--output", "json", "migrate", "-f", "-", stdin=json.dumps(ingress))
    gateway, route = json.loads(report)["objects"]
    # The running ingress serves only the Gateway of this name.
    gateway["metadata"]["name"] = route["spec"]["parentRefs"][0]["name"] = PUBLIC["name"]
    site.put(gateway, route)
    expect_only_orders(80)


def check_sidecar_tls_termination(site: Site) -> None:
    pair, port = site.write_secret("shop/sidecar", SHOP), LEDGER_SIDECAR_PORT
    files = {"serverCertificate": pair.certificate, "privateKey": pair.key, "caCertificates": site.authority.file}
    tls = {"mode": "MUTUAL"} | {name: str(file) for name, file in files.items()}
    ports: list[Json] = [{"port": build_port(port, "HTTPS"), "tls": tls}, {"port": build_port(LEDGER_PORT, "HTTP")}]
    listeners = [it | {"defaultEndpoint": f"0.0.0.0:{LEDGER_PORT}"} for it in ports]
    modes = {"mtls": {"mode": "STRICT"}, "portLevelMtls": {port: {"mode": "DISABLE"}}}
    site.put(
        build_object(SECURITY, "PeerAuthentication", "ledger", selector=LEDGER_SELECTOR, **modes),
        build_object(
            NETWORKING, "Sidecar", "ledger", workloadSelector={"labels": {"app": "ledger"}}, ingress=listeners
        ),
    )
    expect_mutual_tls(site, port)
    expect_outcomes("a client in the mesh", (Request(LEDGER), "ledger"))
    known = visit(port, tls=site.build_tls(site.write_secret("outside/client", "client.example")))
    stranger = site.write_secret("outside/stranger", "client.example", authority=Authority(site.directory / "odd.pem"))
    expect_outcomes("other clients", (visit(port), CLOSED), (visit(port, tls=site.build_tls(stranger)), CLOSED))
    expect("a forged identity", replace(known, headers={XFCC: "URI=forged"}).fetch_forwarded_header(XFCC), "")
    site.put(build_policy("callers", "ALLOW", match_source(principals=["*"]), match_operation(methods=["POST"])))
    expect_outcomes("no principal", (known, 403), (replace(known, method="POST"), "ledger"))
    site.put(build_object(SECURITY, "PeerAuthentication", "ledger", selector=LEDGER_SELECTOR, mtls={"mode": "STRICT"}))
    expect_outcomes("STRICT", (replace(known, method="POST"), CLOSED), (Request(LEDGER), "ledger"))


def check_sidecar_listeners(site: Site) -> None:
    pair = site.write_secret("shop/simple", SHOP, LEDGER.removeprefix("http://"))
    tls = {"mode": "SIMPLE", "serverCertificate": str(pair.certificate), "privateKey": str(pair.key)}
    port, selector = LEDGER_TCP_PORTS[0], {"labels": {"app": "ledger"}}
    listeners = [
        {"port": build_port(port, "TLS") | {"number": str(port)}, "tls": tls},
        {"port": build_port(LEDGER_SIDECAR_PORT, "TCP"), "defaultEndpoint": f"0.0.0.0:{LEDGER_TCP_PORTS[1]}"},
    ]
    site.put(build_object(NETWORKING, "Sidecar", "ledger", workloadSelector=selector, ingress=listeners))
    outside, inside = visit(port, tls=site.tls), Request(f"{LEDGER}:{port}", tls=site.tls)
    expect_outcomes("with TLS", (outside, "ledger"), (inside, "ledger"))
    expect_outcomes("without TLS", (visit(port), CLOSED), (replace(inside, tls=None), CLOSED))
    expect_outcomes("another endpoint", (visit(LEDGER_SIDECAR_PORT), "ledger"))
    site.put(build_policy("port", "DENY", match_operation(ports=[str(port)])))
    expect_outcomes("a denied port", (outside, CLOSED), (inside, CLOSED))


def check_forwarded_client_certificate(site: Site) -> None:
    port, ingress = allocate_port(), f"spiffe://eu/ns/{ROOT}/sa/front-isthmus"
    serve_mutual_tls(site, port)
    client = site.write_secret("outside/client", "client.example")
    known = visit(port, tls=site.build_tls(client))
    expect_outcomes("a client with a certificate", (known, "ledger"))
    own = f"By=spiffe://eu/ns/shop/sa/ledger;URI={ingress}"
    expect("by default", known.fetch_forwarded_header(XFCC), own)
    trust = build_object(SECURITY, "PeerAuthentication", "ledger", selector=LEDGER_SELECTOR)
    trust["metadata"]["annotations"] = {"isthmus.dev/client-cert-from": ingress}
    site.put(trust)
    der = ssl.PEM_cert_to_DER_cert(client.certificate.read_text())
    start = [f"Hash={hashlib.sha256(der).hexdigest()}", f'Cert="{quote(ssl.DER_cert_to_PEM_cert(der), safe="")}"']
    eventually("the client's element", lambda: known.fetch_forwarded_header(XFCC).split(";")[:2], start)
    expect("its end", known.fetch_forwarded_header(XFCC).partition(";DNS=")[2], f"client.example,{own}")
    copied = {"client-cert": known.fetch_forwarded_header("client-cert")}
    relay = allocate_port()
    gateway = build_istio_gateway(build_server(relay, "TCP", SHOP))
    site.put(gateway, build_virtual_service(SHOP, gateways=["front"], tcp=[route_to("ledger", 80)]))
    for forged in Request(LEDGER, copied), replace(visit(relay), headers=copied):
        expect_outcomes("a copied certificate", (forged, "ledger"))
        expect("its headers", [forged.fetch_forwarded_header(it)[:3] for it in (XFCC, "client-cert")], ["By=", ""])
