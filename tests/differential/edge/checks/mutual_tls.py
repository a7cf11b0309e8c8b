"""Client certificates and revocation lists as the `openssl` command creates them."""

import shutil
from pathlib import Path

from cryptography import x509

from differential.checks import expect
from differential.edge.checks.site import OPTIONAL_CERTIFICATE_PORT, REQUIRED_CERTIFICATE_PORT, Site
from differential.edge.lab import SHOP
from differential.edge.objects import build_istio_objects
from differential.mesh import allocate_port, run_program, try_program

CA, LEAF = "basicConstraints=critical,CA:TRUE", "basicConstraints=CA:FALSE"


def issue(site: Site, name: str, extension: str | None, issuer: Path | None = None) -> Path:
    """Returns the certificate's file, which has the key beside it. Without an extension it is X.509 v1."""
    file = site.lab.directory / f"{name}.crt"
    options: list[object] = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", f"/CN={name}"]
    options += ["-CA", issuer, "-CAkey", issuer.with_suffix(".key")] if issuer else []
    if extension:
        options += ["-addext", extension]
    elif "-x509v1" in try_program("openssl", "req", "-help").stderr:
        options.append("-x509v1")
    options += ["-keyout", file.with_suffix(".key"), "-out", file]
    run_program("openssl", "req", "-x509", "-config", "/dev/null", *options)
    return file


def revoke(issuer: Path, certificate: Path, version: int) -> Path:
    """Returns a revocation list with one entry."""
    config, index, number, crl = (certificate.with_suffix(suffix) for suffix in (".cnf", ".index", ".number", ".crl"))
    index.write_text("")
    number.write_text("01\n")
    config.write_text(f"[test]\ndatabase = {index}\n" + (f"crlnumber = {number}\n" if version == 2 else ""))
    signer = ["-config", config, "-name", "test", "-cert", issuer, "-keyfile", issuer.with_suffix(".key")]
    run_program("openssl", "ca", *signer, "-md", "sha256", "-revoke", certificate)
    run_program("openssl", "ca", *signer, "-md", "sha256", "-gencrl", "-crldays", 1, "-out", crl)
    return crl


def present(certificate: Path) -> list[object]:
    return ["--cert", certificate, "--key", certificate.with_suffix(".key")]


def serve(site: Site, name: str, authorities: list[Path], crl: Path | None = None, **tls: object) -> str:
    """Adds an Istio server in the mode `MUTUAL` with the Secret `name`, and returns its URL."""
    secret = site.lab.write_secret(name, SHOP).certificate.parent
    (secret / "ca.crt").write_text("".join(file.read_text() for file in authorities))
    if crl:
        shutil.copy(crl, secret / "ca.crl")
    port = allocate_port()
    site.lab.apply("eu", build_istio_objects(name, port, "pay", mode="MUTUAL", credentialName=name, **tls))
    site.ensure_istio_ingress()
    return f"https://{SHOP}:{port}/"


def expect_clients(site: Site, url: str, accepted: list[Path], refused: list[Path]) -> None:
    site.wait_for_status(200, url, *present(accepted[0]))
    for version in ("1.2", "1.3"):
        for client in accepted + refused:
            site.curl(url, "--tls-max", version, *present(client)).expect_status(200 if client in accepted else 0)


def check_separate_ca(site: Site) -> None:
    bundled, separate = issue(site, "bundled-ca", CA), issue(site, "separate-ca", CA)
    old, new = issue(site, "under-bundled", LEAF, bundled), issue(site, "under-separate", LEAF, separate)
    lost = issue(site, "lost-partner", LEAF, separate)
    url = serve(site, "partners", [bundled], revoke(separate, lost, 2))
    expect_clients(site, url, [old], [new])
    secret = site.shop_pair.certificate.parent.with_name("partners-cacert")
    secret.mkdir()
    shutil.copy(separate, secret / "cacert")
    expect_clients(site, url, [new], [old, lost])
    secret.rename(secret.with_name("partners-ca"))
    site.restart_istio_ingress()
    for client in (old, new):
        site.curl(url, *present(client)).expect_status(0)
    named = serve(site, "suppliers", [bundled], caCertCredentialName="partners-ca")
    expect_clients(site, named, [new], [old])
    shutil.copytree(secret.with_name("partners-ca"), secret)
    expect_clients(site, url, [new], [old])


def check_revoked_client(site: Site) -> None:
    root = issue(site, "staff-ca", CA)
    kept, lost = (issue(site, name, LEAF, root) for name in ("kept-laptop", "lost-laptop"))
    for version in (2, 1):
        expect_clients(site, serve(site, f"crl-v{version}", [root], revoke(root, lost, version)), [kept], [lost])


def check_revoked_intermediate(site: Site) -> None:
    root = issue(site, "company-ca", CA)
    current, retired = (issue(site, name, CA, root) for name in ("current-ca", "retired-ca"))
    alone, chained = (issue(site, name, LEAF, retired) for name in ("without-chain", "with-chain"))
    chained.write_text(chained.read_text() + retired.read_text())
    url = serve(site, "branches", [retired, current, root], revoke(root, retired, 2))
    expect_clients(site, url, [issue(site, "under-current", LEAF, current)], [alone, chained])


def check_self_signed_client(site: Site) -> None:
    listed = [issue(site, "listed-leaf", LEAF), issue(site, "listed-ca", CA)]
    expect_clients(site, serve(site, "pinned", listed), listed, [issue(site, "unlisted", CA)])


def check_client_names(site: Site) -> None:
    root = issue(site, "devices-ca", CA)
    allowed = ["DNS:till.shop.example", "email:till@shop.example", "IP:192.0.2.1", "IP:2001:db8::1"]
    others = ["DNS:*.blog.example", "email:door@shop.example", "IP:192.0.2.2"]
    clients = [issue(site, f"device-{at}", f"subjectAltName={name}", root) for at, name in enumerate(allowed + others)]
    url = serve(site, "devices", [root], subjectAltNames=[name.partition(":")[2] for name in allowed])
    wildcard = issue(site, "any-device", "subjectAltName=DNS:t*.shop.example", root)
    expect_clients(site, url, [*clients[: len(allowed)], wildcard], clients[len(allowed) :])


def check_v1_client(site: Site) -> None:
    client = issue(site, "version-1", None)
    expect("the client's X.509 version", x509.load_pem_x509_certificate(client.read_bytes()).version, x509.Version.v1)
    options = ["--tlsv1.3", *present(client)]
    site.curl(f"https://{SHOP}:{OPTIONAL_CERTIFICATE_PORT}/", *options).expect_received_headers({"client-cert": None})
    site.curl(f"https://{SHOP}:{REQUIRED_CERTIFICATE_PORT}/", *options).expect_status(0)
    # Two CAs with the same name, so that only the signature tells their clients apart.
    untrusted = issue(site, "v1-untrusted", None, issue(site, "v1-ca", CA))
    root = issue(site, "v1-ca", CA)
    kept, lost = (issue(site, name, None, root) for name in ("v1-kept", "v1-lost"))
    expect_clients(site, serve(site, "legacy", [root], revoke(root, lost, 2)), [kept], [lost, untrusted, client])
