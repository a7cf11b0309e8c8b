"""Mistakes in the files of a Secret."""

import re
import socket

from differential.checks import expect
from differential.edge.certificates import Authority, KeyPair
from differential.edge.clients.deployment import HOSTS, LISTENERS, SECRET, Deployment
from differential.edge.clients.target import TIMEOUT_SECONDS
from differential.edge.lab import SHOP, UNKNOWN
from differential.edge.objects import NAMESPACE, build_gateway, build_https_listener
from differential.mesh import Daemon, fetch_page, wait_until

EXPIRED, NOT_YET_VALID = (-30, -1), (1, 30)


def fetch_certificate(deployment: Deployment) -> bytes | None:
    """Raises an error unless the certificate is valid."""
    with socket.create_connection((SHOP, deployment.ingress.tls), TIMEOUT_SECONDS) as plain:
        with deployment.lab.build_client_context().wrap_socket(plain, server_hostname=SHOP) as connection:
            return connection.getpeercert(binary_form=True)


def replace_certificate(deployment: Deployment) -> KeyPair:
    pair = deployment.lab.write_secret(SECRET, *HOSTS)
    wait_until("the new certificate is in use", lambda: fetch_certificate(deployment) == pair.der)
    return pair


def apply_single_listener(deployment: Deployment) -> None:
    deployment.apply(build_gateway(build_https_listener(LISTENERS[1], deployment.ingress.tls, SHOP, SECRET)))


def read_reports(deployment: Deployment, ingress: Daemon) -> tuple[bool, bool]:
    """Returns whether the metric and `isthmus doctor` report the Secret."""
    metrics = fetch_page(ingress.metrics, "/metrics")[1]
    doctor = deployment.lab.try_cli("eu", "doctor")
    is_zero = re.search(r"^isthmus_ingress_certificate_valid\S* 0", metrics, re.MULTILINE)
    return bool(is_zero), f"{NAMESPACE}/{SECRET}" in doctor.stdout


def expect_rejections(deployment: Deployment, *mistakes: str) -> None:
    apply_single_listener(deployment)
    lab, ingress = deployment.lab, deployment.start_ingress()

    def is_reported() -> bool:
        reports = read_reports(deployment, ingress)
        try:
            is_kept: object = fetch_certificate(deployment) == good.der
        except OSError as error:
            is_kept = error
        expect(f"{mistake}: the good certificate stays", is_kept, True)
        return all(reports)

    for mistake in mistakes:
        good = replace_certificate(deployment)
        wait_until("nothing reports the good certificate", lambda: not any(read_reports(deployment, ingress)))
        match mistake:
            case "expired":
                lab.write_secret(SECRET, *HOSTS, days=EXPIRED)
            case "not yet valid":
                lab.write_secret(SECRET, *HOSTS, days=NOT_YET_VALID)
            case "another name":
                lab.write_secret(SECRET, UNKNOWN)
            case "truncated":
                good.certificate.write_bytes(good.certificate.read_bytes()[:300])
            case "unreadable":
                # Root can read any file, but not a link to itself.
                good.certificate.unlink()
                good.certificate.symlink_to(good.certificate)
        try:
            wait_until(f"the metric and `isthmus doctor` report the Secret ({mistake})", is_reported)
            expect(f"{mistake}: /healthz", deployment.fetch_health(), 200)
        finally:
            good.certificate.unlink()


def check_expired_certificate(deployment: Deployment) -> None:
    """The good certificate stays in use, and the metric and `isthmus doctor` report the bad one."""
    expect_rejections(deployment, "expired")


def check_invalid_certificates(deployment: Deployment) -> None:
    expect_rejections(deployment, "not yet valid", "another name", "truncated", "unreadable")


def check_expired_at_start(deployment: Deployment) -> None:
    """`/healthz` fails with only an expired certificate."""
    apply_single_listener(deployment)
    deployment.lab.write_secret(SECRET, *HOSTS, days=EXPIRED)
    deployment.start_ingress()
    expect("/healthz with only an expired certificate", deployment.fetch_health(), 503)
    replace_certificate(deployment)
    wait_until("/healthz recovers", lambda: deployment.fetch_health() == 200)


def check_joined_chain(deployment: Deployment) -> None:
    """The first certificate has no line end, and clients need the second."""
    lab = deployment.lab
    intermediate = Authority(lab.directory / "intermediate.pem", lab.authority)
    pair = intermediate.issue(lab.directory / "secrets" / NAMESPACE / SECRET, *HOSTS)
    pair.certificate.write_bytes(pair.certificate.read_bytes().rstrip() + intermediate.file.read_bytes())
    deployment.start_ingress()
    for curl in deployment.open_curls(deployment.ingress):
        response = curl.request("/")
        expect(f"curl to {curl.target}: status and error", (response["status"], response.get("error")), (200, None))
