"""Checks that need a program besides curl and openssl."""

import hashlib
import json
import re

from differential.checks import expect
from differential.edge.checks.site import (
    BLOCKED_ADDRESS,
    CLIENT_ADDRESS,
    PROXY_PROTOCOL_PORT,
    TRUSTED_ADDRESS,
    VERSIONS,
    Site,
)
from differential.edge.chromium import CHROMIUM_COMMAND, trust_authority
from differential.edge.lab import BLOG, SHOP, WIKI
from differential.edge.objects import NAMESPACE, build_route, build_rule
from differential.mesh import Service, SetupError, allocate_port, run_program, try_program

SCAN_TIMEOUT_SECONDS = 900
# These judge the test's own certificate and root, not the server.
CERTIFICATE_FINDINGS = ("cert_chain_of_trust", "cert_revocation")
OPA_POLICY = """\
package ingress

transfer if input.amount <= 100
"""


def check_proxy_protocol(site: Site) -> None:
    for option in ("send-proxy", "send-proxy-v2", "send-proxy-v2 proxy-v2-options crc32c,unique-id"):
        port = allocate_port()
        sections = f"""listen balancer
            mode tcp
            bind 127.0.0.1:{port}
            unique-id-format %[uuid()]
            server ingress 127.0.0.1:{PROXY_PROTOCOL_PORT} source {TRUSTED_ADDRESS} {option}"""
        site.lab.start_haproxy(f"balancer-{port}", port, sections)
        url, claim = f"https://{SHOP}:{port}/", "x-forwarded-for: 203.0.113.1"
        for version in VERSIONS:
            response = site.curl(url, version, "--interface", CLIENT_ADDRESS, "-H", claim)
            response.expect_received_headers({"x-forwarded-for": CLIENT_ADDRESS})
        site.curl(url, "--interface", BLOCKED_ADDRESS).expect_status(403)
    direct = f"https://{SHOP}:{PROXY_PROTOCOL_PORT}/"
    site.curl(direct, "--interface", TRUSTED_ADDRESS, "--haproxy-protocol").expect_status(200)
    site.curl(direct, "--interface", TRUSTED_ADDRESS).expect_status(0)
    site.curl(direct, "--interface", CLIENT_ADDRESS, "--haproxy-protocol").expect_status(0)


def check_opa(site: Site) -> None:
    """OPA's Data API takes the body as its input, and responds with 200 if the rule holds and otherwise with 404."""
    port = allocate_port()
    command = ["opa", "run", "--server", "--skip-version-check", "--addr", f"127.0.0.1:{port}"]
    opa = site.lab.start_program("opa.rego", port, OPA_POLICY, *command)
    site.lab.start_proxy("eu", "opa", NAMESPACE, services=[Service("opa", 80, port)])
    authorization = {
        "protocol": "HTTP",
        "backendRef": {"name": "opa", "port": 80},
        "http": {"path": "/v0/data/ingress"},
        "forwardBody": {"maxSize": 1024},
    }
    rule = build_rule("/transfer", "pay", {"type": "ExternalAuth", "externalAuth": authorization})
    site.lab.apply("eu", [build_route("transfer", ["wiki"], rule)])
    url, small, large = f"https://{WIKI}/transfer", '{"amount": 100}', '{"amount": 101}'
    site.wait_for_status(200, url, "--json", small)
    before = site.application.targets.count("/transfer")
    for version in VERSIONS:
        for framing in ("x-framing: length", "transfer-encoding: chunked"):
            options = [version, "-H", framing, "--json"]
            received = site.curl(url, *options, small).received()
            expect("body at the application", received["sha256"], hashlib.sha256(small.encode()).hexdigest())
            denied = site.curl(url, *options, large).expect_status(404)
            expect("the response is OPA's", "undefined_document" in denied.body, True)
            site.curl(url, *options, small + " " * 1024).expect_status(413)
    site.lab.kill(opa)
    site.curl(url, "--json", small).expect_status(403)
    expect("requests at the application", site.application.targets.count("/transfer") - before, 4)


def check_h2spec(site: Site) -> None:
    failures = []
    for options in (["--port", "443", "--tls", "--insecure"], ["--port", "80"]):
        done = try_program("h2spec", "--host", BLOG, "--timeout", 5, *options, timeout=SCAN_TIMEOUT_SECONDS)
        totals = re.search(r"^\d+ tests, [1-9]\d* passed, \d+ skipped, (\d+) failed", done.stdout, re.MULTILINE)
        if not totals:
            raise SetupError(f"h2spec did not finish:\n{done.stdout[-1000:]}{done.stderr}")
        print(f"h2spec {' '.join(options)}: {totals[0]}")
        details = done.stdout.partition("Failures:")[2]
        # A port without TLS also serves HTTP/1, so it responds to an invalid preface with 400 before it closes.
        if int(totals[1]) > ("--tls" not in options and "Sends invalid connection preface" in details):
            failures.append(f"{' '.join(done.args)}:{details}")
    if failures:
        raise AssertionError("\n".join(failures))


def check_testssl(site: Site) -> None:
    report = site.lab.directory / "testssl.json"
    options = ["--quiet", "--warnings", "off", "--color", "0", "--nodns", "none", "--ip", "127.0.0.1"]
    # All but the simulation of clients, which is slow and judges nothing.
    options += ["--protocols", "--standard", "--pfs", "--server-preference", "--server-defaults", "--vulnerable"]
    done = try_program("testssl", *options, "--jsonfile", report, f"https://{SHOP}/", timeout=SCAN_TIMEOUT_SECONDS)
    report.with_suffix(".log").write_text(done.stdout + done.stderr)
    findings = json.loads(report.read_text()) if report.exists() else []
    if not {"TLS1_3", "RC4", "scanTime"} <= {finding["id"] for finding in findings}:
        raise SetupError(f"testssl did not finish:\n{done.stdout[-1000:]}{done.stderr}")
    serious = []
    for finding in findings:
        if finding["severity"] not in ("OK", "INFO") and finding["id"] not in CERTIFICATE_FINDINGS:
            line = f"testssl: {finding['severity']} {finding['id']}: {finding['finding']}"
            print(line)
            serious += [line] if finding["severity"] in ("MEDIUM", "HIGH", "CRITICAL", "FATAL") else []
    expect("findings above low", serious, [])


def check_chromium(site: Site) -> None:
    """Chromium tries the connection of one host for the other, gets 421, and opens a new one."""
    trust_authority(site.lab)
    network_log = site.lab.directory / "chromium-network.json"
    page = run_program(
        *CHROMIUM_COMMAND,
        f"--user-data-dir={site.lab.directory / 'chromium'}",
        f"--log-net-log={network_log}",
        "--dump-dom",
        f"https://{SHOP}/page.html",
    )
    expect("text of the page", re.findall(r'<p id="result">(.*?)</p>', page), ["loaded from blog"])
    expect("Chromium reused the connection and got 421", ":status: 421" in network_log.read_text(), True)
