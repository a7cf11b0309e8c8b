"""A running daemon keeps the last good copy of what it cannot load. A new process that lacks it must not take over."""

import json
import socket
from functools import partial

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from differential.checks import eventually, expect
from differential.edge.objects import (
    NAMESPACE,
    build_gateway,
    build_https_listener,
    build_object,
    build_route,
    build_rule,
)
from differential.mesh import allocate_port, fetch_page
from differential.restarts.processes import expect_failure
from differential.restarts.site import PATIENT, Site


def check_unsaved_policy(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    view, fetch = site.directory / server.name / "view", partial(fetch_page, entry.port, f"{entry.origin}/")
    eventually("the view is saved", view.exists)
    eventually("later saves are blocked", view.with_suffix(".new").mkdir, None)
    denial = {"action": "DENY", "rules": [{}]}
    site.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "closed", denial)])
    eventually("status", lambda: fetch()[0], 403)
    site.kill(site.regions["eu"].registry)
    expect_failure(site, server, "routing state")

    view.with_suffix(".new").rmdir()
    eventually("the policy is saved", lambda: b"closed" in view.read_bytes())
    site.hot_restart(server)
    expect("status", fetch()[0], 403)


def check_damaged_certificate(site: Site) -> None:
    site.start_server()
    port, names = allocate_port(), ["a", "b"]
    for name in names:
        site.write_secret(name, f"{name}.example")
    gateway = build_gateway(*(build_https_listener(name, port, f"{name}.example", name) for name in names))
    site.apply("eu", [gateway, build_route("pay", names, build_rule("/", "pay"))])
    ingress = site.serve_gateway(top_level=PATIENT)

    (site.directory / "secrets" / NAMESPACE / "b/tls.key").write_text("half")
    expect_failure(site, ingress, "listener b")
    with socket.create_connection(("127.0.0.1", port)) as stream:
        site.build_client_context().wrap_socket(stream, server_hostname="b.example").close()


def check_unreachable_issuer(site: Site) -> None:
    server, port, keys = site.start_server(), allocate_port(), site.directory / "keys.json"
    key = jwt.algorithms.ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP256R1()).public_key(), as_dict=True)
    keys.write_text(json.dumps({"keys": [key]}))
    config = f"""frontend keys
        mode http
        bind 127.0.0.1:{port}
        http-request return content-type application/json file {keys}\n"""
    issuer = site.start_program("issuer.cfg", port, config, "haproxy", "-db", "-f")
    rules = {"jwtRules": [{"issuer": "login", "jwksUri": f"http://127.0.0.1:{port}/"}]}
    site.apply("eu", [build_object("security.istio.io/v1", "RequestAuthentication", "login", rules)])
    eventually("the keys are fetched", lambda: "fetched JWT issuer keys" in server.log.read_text())

    site.kill(issuer)
    expect_failure(site, server, "JWT keys")
