"""Joins machines and logs people in with the tokens of the npm package `oidc-provider`."""

import argparse
import json
import re
import socket
import time
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import jwt
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from differential.checks import (
    Groups,
    add_check_arguments,
    eventually,
    expect,
    expect_refusal,
    list_findings,
    run_checks,
)
from differential.mesh import SETUP_TIMEOUT_SECONDS, Process, Service, allocate_port, require_tools
from differential.oidc import forward_proxy, keycloak, mistakes, nomad, platforms
from differential.oidc.site import Site, build_object, expect_login, find_library, wait_for_endpoints, wait_for_log


def bind_machines(**more: object) -> dict[str, Any]:
    claims = [{"claim": ["cloud", "project"], "value": "shop-prod"}]
    grant = {"namespace": "shop", "serviceAccount": "pay", "nameClaim": ["cloud", "instance"]}
    return build_object("OidcBinding", "pay", issuer="cloud", claims=claims, **grant, **more)


def bind_group(group: str, **grant: str) -> dict[str, Any]:
    return build_object("OidcBinding", group, issuer="cloud", claims=[{"claim": "groups", "value": group}], **grant)


def check_fleet(site: Site) -> None:
    site.start(bind_machines())
    for number in range(50):
        site.boot(f"vm-{number}")
    wait_for_endpoints(site, 50)
    audit = [line for line in site.region.registry.log.read_text().splitlines() if "joined with a platform" in line]
    expect("machines in the audit log", len(set(re.findall(r"vm-\d+", str(audit)))), 50)
    view = site.directory / "vm-0/view"
    eventually("the view is saved", view.exists)
    assert not re.search(b"Oidc|shop-prod|https://", view.read_bytes())


def check_keys(site: Site) -> None:
    site.start(bind_machines(), keys_down=True)
    site.boot("early")
    eventually("doctor reports no keys", lambda: "503" in str(list_findings(site, "oidc-issuer")))
    site.change_provider(keys_down=False)
    wait_for_endpoints(site, 1)
    expect("findings", list_findings(site, "oidc-issuer"), [])

    # The new key signs before the registry can know it, and the old one is withdrawn.
    site.change_provider(kid="second")
    for number in range(3):
        site.boot(f"rotated-{number}")
    wait_for_endpoints(site, 4)

    # A restarted registry tries a fetch, and has only what it stored.
    site.change_provider(keys_down=True)
    site.kill(site.region.gateway)
    site.region.registry.process.stop()
    site.restart(site.region.registry)
    eventually("doctor reports the outage", lambda: "last known keys" in str(list_findings(site, "oidc-issuer")))
    wait_for_log(site.boot("during-outage"), "certificate issued")


def check_refusals(site: Site) -> None:
    site.start(bind_machines())
    other = site.start_region("us")
    misled = site.boot("misled", f'--set=registry=["127.0.0.1:{other.api}"]')
    for process, text in [
        (site.boot("project", project="other"), "claim cloud.project"),
        (site.boot("audience", audience="https://other.example"), "claim aud"),
        (site.boot("region", audience="isthmus:us"), "claim aud"),
        (site.boot("id", instance="another"), "claim cloud.instance"),
    ]:
        code, log = process.wait(SETUP_TIMEOUT_SECONDS), process.log.read_text()
        assert code and text in log and "shop-prod" not in log and "eyJ" not in log, log
    wait_for_log(misled, "no registry node responded")
    everyone = build_object(
        "OidcBinding", "all", issuer="cloud", claims=[{"claim": "aud", "value": "cli"}], role="read"
    )
    expect_refusal(lambda: site.cli("eu", "lint", "-f", "-", stdin=json.dumps(everyone)), "every user")


def is_relayed(client: socket.socket, server: socket.socket) -> bool:
    with suppress(ConnectionError):
        client.sendall(b".")
        return server.recv(1) == b"."
    return False


def check_renewal(site: Site) -> None:
    """Two machines of one account hold connections. One loses its binding, and the other outlasts its certificate."""
    other = bind_machines(renewWithToken=True)
    other["metadata"]["name"] = other["spec"]["claims"][0]["value"] = "other"
    site.start(bind_machines(renewWithToken=True), other, registry_toml='certificates.lifetime = "60s"')

    with ExitStack() as stack:
        database = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        database.settimeout(SETUP_TIMEOUT_SECONDS)
        site.start_proxy("eu", "db", "shop", services=[Service("db", 5432, database.getsockname()[1], "tcp")])

        def connect(name: str, project: str) -> tuple[Process, socket.socket, socket.socket]:
            port, admin = allocate_port(), allocate_port()
            upstream = f'--set=upstream=[{{listen="127.0.0.1:{port}", service="db.shop", port=5432}}]'
            machine = site.boot(name, upstream, f"--set=admin.pages=127.0.0.1:{admin}", project=project)
            machine.wait_for_page(admin)
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            server = stack.enter_context(database.accept()[0])
            server.settimeout(SETUP_TIMEOUT_SECONDS)
            assert is_relayed(client, server)
            return machine, client, server

        renewing, *kept = connect("kept", "other")
        refused, *ended = connect("ended", "shop-prod")
        site.cli("eu", "delete", "oidcbinding", "pay")
        wait_for_log(renewing, "certificate renewed")
        wait_for_log(refused, "has no value that an OidcBinding accepts")
        eventually("the connection without a binding works", lambda: is_relayed(*ended), False)
        assert is_relayed(*kept)
        expect("revocations", site.query("eu", "revoke", "list")["revocations"], [])


def check_reused_tenant(site: Site) -> None:
    binding = bind_group("shop", role="operate", tenant="acme")
    site.start(binding, build_object("Tenant", "acme", namespaces=["shop"]))
    site.change_provider(groups={"bob": ["shop"]})
    eventually("findings", lambda: list_findings(site, "oidc-issuer"), [])
    expect_login(site, "bob", 0, "tenant/acme")

    site.cli("eu", "tenants", "remove", "acme")
    site.cli("eu", "tenants", "set", "acme", "--namespaces", "bank")
    expect_login(site, "bob", 4, "has no OidcBinding")
    assert "OidcBinding shop admits nobody" in str(list_findings(site, "oidc-issuer"))

    site.apply("eu", [binding])
    expect_login(site, "bob", 0, "tenant/acme")


def check_limits(site: Site) -> None:
    site.start()
    stored = site.query("eu", "get")
    bind = partial(build_object, "OidcBinding", "large", issuer="cloud", role="read")
    issuer = partial(build_object, "OidcIssuer", "large", url=f"{site.url}/large")
    for limit, objects in [
        ("oidc-field-size", [bind(claims=[{"claim": "sub", "value": "a" * 2_000_000}])]),
        ("oidc-claims", [bind(claims=[{"claim": f"c{n}", "value": "a"} for n in range(10_000)])]),
        ("oidc-field-size", [issuer(clientId="cli", scopes=["a"] * 10_000)]),
        ("oidc-keys-size", [issuer(caCertificates=site.ca.read_text() * 1_000)]),
        ("oidc-issuers", [build_object("OidcIssuer", f"i{n}", url=f"{site.url}/{n}") for n in range(256)]),
    ]:
        expect_refusal(partial(site.apply, "eu", objects), limit)
    expect("objects", site.query("eu", "get"), stored)

    header = "--header=x:" + "a" * 100_000
    expect_refusal(lambda: site.cli("eu", "why", "pay.shop", header, header), "admin-arguments-size")
    roots = site.directory / "roots.pem"
    roots.write_text(site.ca.read_text() * 2_000)
    expect_refusal(lambda: site.cli("eu", "ca", "import", f"--chain={roots}", f"--root={roots}"), "certificates-size")


def check_lifetime(site: Site) -> None:
    """Only expiry ends access under `renewWithToken`, so those certificates stay short by default."""
    site.start(bind_machines(renewWithToken=True))
    site.boot("vm", f"--set=spiffe.directory={site.directory}/application")

    def read_hours(directory: str) -> int:
        leaf = x509.load_pem_x509_certificate((site.directory / directory / "svid.pem").read_bytes())
        return round((leaf.not_valid_after_utc - leaf.not_valid_before_utc).total_seconds() / 3600)

    directories = ("vm/identity", "application", "eu-gateway/identity")
    eventually("lifetimes in hours", lambda: [read_hours(it) for it in directories], [1, 1, 25])


def check_token_file(site: Site) -> None:
    """A gateway outlasts a missing and an expired token, from an issuer with fixed keys."""
    key, token = ec.generate_private_key(ec.SECP384R1()), site.directory / "token"
    jwks = json.dumps({"keys": [jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True)]})
    grant = {"namespace": "isthmus-system", "serviceAccount": "gateway"}
    site.start(
        build_object("OidcIssuer", "fixed", url="offline", jwks=jwks),
        build_object("OidcBinding", "edge", issuer="fixed", claims=[{"claim": "sub", "value": "edge"}], **grant),
    )
    claims = {"iss": "offline", "sub": "edge", "aud": ["isthmus:eu"]}
    with site.boot_gateway(token) as gateway:
        wait_for_log(gateway, "no token from identity.oidc_token_file")
        token.write_text(jwt.encode({**claims, "exp": 1}, key, "ES384"))
        # Four refusals would end it.
        gateway.wait_ready(lambda: gateway.log.read_text().count("has expired") >= 4)
        token.write_text(jwt.encode({**claims, "exp": time.time() + 3600}, key, "ES384"))
        wait_for_log(gateway, "certificate issued")


def check_login(site: Site) -> None:
    tenant = build_object("Tenant", "acme", namespaces=["shop"])
    site.start(tenant, bind_group("sre", role="operate"), bind_group("shop", role="operate", tenant="acme"))
    site.change_provider(groups={"ann": ["all", "sre"], "bob": ["shop"]})
    eventually("findings", lambda: list_findings(site, "oidc-issuer"), [])
    output = expect_login(site, "ann", 0, "sa/operator-operate")
    expect_login(site, "bob", 0, "tenant/acme", "--device")
    wait_for_log(site.region.registry.process, "ann@example.com")
    assert "OidcBinding" in site.cli_as("ann", "get") and "Oidc" not in site.cli_as("bob", "get")
    promotion = json.dumps(bind_group("all", role="administer"))
    for person, text in [("ann", "role administer"), ("bob", "whole region")]:
        expect_refusal(partial(site.cli_as, person, "apply", "-f", "-", stdin=promotion), text)
        expect_refusal(partial(site.cli_as, person, "delete", "oidcissuer", "cloud"), text)
    expect_refusal(lambda: site.cli("eu", "login", f"--to={site.roots.parent}"), "has other files")

    site.change_provider(groups={"ann": ["all"]})
    expect_login(site, "ann", 4, "claim groups")
    site.change_provider(groups={"ann": ["sre", "shop"]})
    expect_login(site, "ann", 4, "--binding")
    expect_login(site, "ann", 0, "tenant/acme", "--binding=shop")
    site.cli("eu", "revoke", "operator", re.findall(r"logged in as (\S+)", output)[0])
    expect_login(site, "ann", 4, "revoked", "--binding=sre")


GROUPS: Groups[Site] = {
    "default": {
        "renewal": check_renewal,
        "nomad": nomad.check_job,
        "keys": check_keys,
        "lifetime": check_lifetime,
        "login": check_login,
        "tenant": check_reused_tenant,
        "limits": check_limits,
        "refusals": check_refusals,
        "file": check_token_file,
        "fleet": check_fleet,
        "providers": platforms.check_providers,
        "clouds": platforms.check_clouds,
        "shared-issuer": platforms.check_shared_issuer,
        "proxied-api-server": forward_proxy.check_api_server,
        "proxied-daemons": forward_proxy.check_daemons,
        "wrong-options": mistakes.check_options,
        "untrusted-issuer": mistakes.check_issuer,
        "silent-proxy": mistakes.check_silent_proxy,
    },
    "long": {
        "keycloak": keycloak.check_login,
        "kubectl": forward_proxy.compare_with_kubectl,
        "slow-poll": platforms.check_slow_poll,
    },
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    require_tools("curl", "node", "openssl")
    find_library()
    return run_checks(args, GROUPS, Site)
