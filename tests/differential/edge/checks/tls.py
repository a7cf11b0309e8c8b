"""Handshakes, as curl and `openssl s_client` see them."""

import base64
import http.client
import re
import socket
import ssl

from differential.checks import expect
from differential.edge.checks.site import (
    BLOCKED_ADDRESS,
    OPTIONAL_CERTIFICATE_PORT,
    REQUIRED_CERTIFICATE_PORT,
    TCP_PORT,
    VERSIONS,
    Site,
)
from differential.edge.lab import BLOG, SHOP, UNKNOWN, VAULT, WIKI
from differential.mesh import try_program, wait_until


def fetch_certificate(*options: str) -> bytes | None:
    """Returns the certificate that port 443 presents."""
    output = try_program("openssl", "s_client", "-connect", "127.0.0.1:443", *options).stdout
    found = re.search(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", output, re.DOTALL)
    return ssl.PEM_cert_to_DER_cert(found[0]) if found else None


def check_server_names(site: Site) -> None:
    owners = {site.shop_pair.der: SHOP, site.wiki_pair.der: WIKI, None: "nobody"}
    for version in ("-tls1_2", "-tls1_3"):
        for name, owner in {SHOP: SHOP, BLOG: SHOP, WIKI: WIKI, WIKI.upper(): WIKI, UNKNOWN: "nobody"}.items():
            presented = fetch_certificate(version, "-servername", name)
            expect(f"owner of the certificate for {name} with {version}", owners.get(presented), owner)
    expect("certificate without SNI", fetch_certificate("-noservername"), None)
    old = fetch_certificate("-tls1_1", "-cipher", "DEFAULT@SECLEVEL=0", "-servername", SHOP)
    expect("certificate with TLS 1.1", old, None)


def check_resumption(site: Site) -> None:
    for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        context, session = site.lab.build_client_context(), None
        context.maximum_version = version
        for is_resumed in (False, True):
            plain = socket.create_connection((SHOP, 443), timeout=30)
            with context.wrap_socket(plain, server_hostname=SHOP, session=session) as connection:
                connection.sendall(f"HEAD / HTTP/1.1\r\nhost: {SHOP}\r\n\r\n".encode())
                expect("status line", connection.recv(12), b"HTTP/1.1 200")
                expect(f"{version.name} session is resumed", connection.session_reused, is_resumed)
                session = connection.session


def check_reload(site: Site) -> None:
    connection = http.client.HTTPSConnection(WIKI, context=site.lab.build_client_context(), timeout=30)

    def expect_response_on_old_connection() -> None:
        connection.request("GET", "/public")
        with connection.getresponse() as response:
            response.read()
            expect("status, and whether the connection closes", (response.status, response.will_close), (200, False))

    expect_response_on_old_connection()
    site.wiki_pair = site.lab.write_secret("wiki", WIKI, use_rsa=True)
    wait_until("the new certificate is in use", lambda: fetch_certificate("-servername", WIKI) == site.wiki_pair.der)
    expect_response_on_old_connection()
    connection.close()


def check_client_certificates(site: Site) -> None:
    known = site.clients.issue(site.lab.directory / "known-client", "known.example")
    # Signed by another root.
    unknown = site.lab.authority.issue(site.lab.directory / "unknown-client", "known.example")
    header = {"client-cert": f":{base64.b64encode(known.der).decode()}:"}
    required, optional = (f"https://{SHOP}:{port}/" for port in (REQUIRED_CERTIFICATE_PORT, OPTIONAL_CERTIFICATE_PORT))
    for version in ("1.2", "1.3"):
        for url in (required, optional):
            site.curl(url, "--tls-max", version, "--cert", known.bundle).expect_received_headers({**header})
        for options in ([], ["--cert", str(unknown.bundle)]):
            site.curl(required, "--tls-max", version, *options).expect_status(0)
            site.curl(optional, "--tls-max", version, *options).expect_received_headers({"client-cert": None})


def check_passthrough(site: Site) -> None:
    expect("the backend's own certificate", fetch_certificate("-servername", VAULT) == site.vault_pair.der, True)
    for port in (443, TCP_PORT):
        site.curl(f"https://{VAULT}:{port}/").expect_received_headers({"x-forwarded-for": None})
        site.curl(f"https://{VAULT}:{port}/", "--interface", BLOCKED_ADDRESS).expect_status(0)
    for option in VERSIONS:
        response = site.curl(f"https://{SHOP}/", option, "-H", f"host: {VAULT}")
        expect(f"{response.command} is refused", response.status in (404, 421), True)
