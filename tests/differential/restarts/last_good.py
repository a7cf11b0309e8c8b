"""A running daemon keeps the last good copy of what it cannot load. A new process that lacks it must not take over."""

import fcntl
import json
import os
import socket
import threading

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
from differential.mesh import Daemon, Service, allocate_port, fetch_page
from differential.restarts.clients import Entry
from differential.restarts.processes import expect_failure
from differential.restarts.site import PATIENT, Site, wait_for_entry


def fetch_status(entry: Entry) -> int:
    return fetch_page(entry.port, f"{entry.origin}/")[0]


def deny_all(site: Site, entry: Entry) -> None:
    denial = {"action": "DENY", "rules": [{}]}
    site.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "closed", denial)])
    eventually("status", lambda: fetch_status(entry), 403)


def block_writes(site: Site, daemon: Daemon) -> int:
    """Takes the lock that a daemon needs to write, until the returned descriptor is closed."""
    directory = os.open(site.directory / daemon.name, os.O_RDONLY)
    fcntl.flock(directory, fcntl.LOCK_EX)
    return directory


def check_slow_disk(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    lock = block_writes(site, server)
    deny_all(site, entry)
    site.kill(site.regions["eu"].registry)

    threading.Timer(2, os.close, [lock]).start()
    site.hot_restart(server)
    expect("status", fetch_status(entry), 403)


def check_just_loaded_service(site: Site) -> None:
    """Loading a service on demand changes the view, but not its revision."""
    site.start_server()
    site.start_proxy("eu", "ledger", "bank", services=[Service("ledger", 80, site.application.port)])
    client, _ = site.add_client()
    eventually("the view is saved", lambda: b"sa/pay" in (site.directory / client.name / "view").read_bytes())
    lock = block_writes(site, client)
    ledger = wait_for_entry(Entry(client.outbound, "http://ledger.bank"))
    site.kill(site.regions["eu"].registry)

    threading.Timer(2, os.close, [lock]).start()
    site.hot_restart(client)
    expect("status", fetch_status(ledger), 200)


def check_hung_disk(site: Site) -> None:
    """With the registry, a new process needs no saved view. Only its start waits for the disk."""
    server, (_, entry) = site.start_server(), site.add_client()
    lock = block_writes(site, server)
    deny_all(site, entry)
    site.hot_restart(server)
    os.close(lock)
    expect("status", fetch_status(entry), 403)
    expect("waits for the disk", server.log.read_text().count("is not saved yet"), 1)


def check_unsaved_policy(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    view = site.directory / server.name / "view"
    eventually("the view is saved", view.exists)
    eventually("later saves are blocked", view.with_suffix(".new").mkdir, None)
    deny_all(site, entry)
    site.kill(site.regions["eu"].registry)
    expect_failure(site, server, "routing state")

    view.with_suffix(".new").rmdir()
    eventually("the policy is saved", lambda: b"closed" in view.read_bytes())
    site.hot_restart(server)
    expect("status", fetch_status(entry), 403)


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
