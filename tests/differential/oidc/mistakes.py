"""A wrong setting gets an error with its cause and its fix, before the user is sent to a browser."""

import socket

from differential.checks import eventually, expect_refusal, list_findings
from differential.mesh import SETUP_TIMEOUT_SECONDS
from differential.oidc.imitation import Imitation
from differential.oidc.site import Site, build_object, expect_login


def try_login(site: Site, changes: dict[str, object]) -> str:
    options = {"to": site.directory / "ann", "trust-domain": "eu", "ca-file": site.roots, "redirect-port": 0} | changes
    flags = [f"--{name}={value}" for name, value in options.items()]
    done = site.try_cli("eu", "login", *flags, timeout=SETUP_TIMEOUT_SECONDS)
    assert done.returncode, done.stdout
    return done.stderr


def expect_error(error: str, *parts: str) -> None:
    assert all(part in error for part in parts) and "peer list" not in error, f"expected {parts} in: {error}"


def check_options(site: Site) -> None:
    Imitation(site).start_region()
    other = site.start_region("us")
    other_roots = site.directory / "us-registry/operator/bundle.pem"
    for name, value, *parts in [
        ("trust-domain", "us", "trust domain is eu, not us", "--trust-domain eu"),
        ("ca-file", other_roots, "not signed by a CA", "--ca-file"),
        ("ca-file", site.ca, "not a CA certificate", "--ca-file"),
        ("ca-file", site.key, "no PEM certificates", "--ca-file"),
        ("issuer", "other", "which an administrator applies", '["id"]'),
        ("to", site.ca / "ann", "cannot write to", "--to"),
    ]:
        expect_error(try_login(site, {name: value}), *parts)

    misled = site.try_cli("eu", "get", f"--registry=127.0.0.1:{other.api}")
    expect_error(misled.stderr, "trust domain us", "another region", "--credentials")

    expect_login(site, "ann", 4, "apply one, or check --binding", "--binding=other")
    expect_login(site, "ann", 0, "logged in")


def check_issuer(site: Site) -> None:
    Imitation(site).start_region()
    # The same subject with another key, as after the provider has replaced its CA.
    site.create_certificate()
    for roots in (site.roots, site.ca):
        issuer = build_object("OidcIssuer", "id", url=site.url, clientId="cli", caCertificates=roots.read_text())
        site.apply("eu", [issuer])
        expect_error(try_login(site, {}), "CA is not trusted", "spec.caCertificates")

    eventually("doctor names the cause", lambda: "CA is not trusted" in str(list_findings(site, "oidc-issuer")))
    assert "HTTPS_PROXY on the registry nodes" in str(site.query("eu", "doctor"))

    add = ("trust-domains", "add", "partner.test", f"--url={site.url}", "--profile=https_web")
    expect_refusal(lambda: site.cli("eu", *add, f"--ca-file={site.roots}"), "add it to --ca-file")


def check_silent_proxy(site: Site) -> None:
    Imitation(site).start_region()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        site.set_variables(HTTPS_PROXY=f"http://127.0.0.1:{silent.getsockname()[1]}")
        # On a busy machine, the call to the registry can time out first.
        text = "no response within 2s; check the proxy in HTTPS_PROXY"
        eventually("the error names the proxy", lambda: text in try_login(site, {"timeout": "2s"}))
