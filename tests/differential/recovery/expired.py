"""An expired certificate gets its own machine a new one, and opens nothing else."""

import subprocess
from pathlib import Path

from differential.checks import expect, expect_refusal
from differential.envoy.authorizer import encode_field
from differential.mesh import SETUP_TIMEOUT_SECONDS
from differential.recovery.fleet import DAY, Fleet, data_dir
from differential.recovery.lockouts import pass_time


def run_curl(identity: Path | None, *arguments: str, body: bytes = b"") -> bytes:
    """Returns the response with its headers and trailers."""
    command = ["curl", "--silent", "--insecure", "--dump-header", "-", "--max-time", str(SETUP_TIMEOUT_SECONDS)]
    if identity:
        command += ["--cert", f"{identity}/svid.pem", "--key", f"{identity}/key.pem"]
    return subprocess.run([*command, *arguments], input=body, capture_output=True).stdout


def opens_service(fleet: Fleet, identity: Path) -> bool:
    url = f"https://127.0.0.1:{fleet.pay.inbound}/direct"
    return run_curl(identity, "--http1.1", "--header", "Host: pay.shop", url).startswith(b"HTTP/1.1 200")


def is_issued(fleet: Fleet, key: Path, *, in_tls: Path | None = None, in_request: Path | None = None) -> bool:
    """Asks for a certificate for the key of one identity directory, with the certificate of another."""
    csr = subprocess.check_output(["openssl", "req", "-new", "-subj", "/", "-outform", "DER", "-key", key / "key.pem"])
    message = encode_field(1, csr) + encode_field(2, (in_request / "svid.pem").read_text() if in_request else "")
    url = f"https://{fleet.node_addresses[0]}/isthmus.registry.v1.Certificates/Issue"
    options = ["--http2", "--header", "Content-Type: application/grpc", "--data-binary", "@-"]
    return b"grpc-status: 0" in run_curl(in_tls, *options, url, body=len(message).to_bytes(5) + message)


def check_workload(fleet: Fleet) -> None:
    fleet.start()
    fleet.turn_off(fleet.web)
    web, pay = (data_dir(it) / "identity" for it in (fleet.web, fleet.pay))
    expect("a valid certificate opens the service", opens_service(fleet, web), True)
    expect("a valid certificate opens the registry", is_issued(fleet, web, in_tls=web), True)
    pass_time(fleet, 2 * DAY)
    expect("a renewed certificate opens the service", opens_service(fleet, pay), True)
    expect("an expired certificate opens the service", opens_service(fleet, web), False)
    expect("an expired certificate opens the registry", is_issued(fleet, web, in_tls=web), False)
    expect("it rejoins with another key", is_issued(fleet, pay, in_request=web), False)
    expect("it rejoins with its key", is_issued(fleet, web, in_request=web), True)


def check_operator(fleet: Fleet) -> None:
    fleet.start()
    alice, web = fleet.directory / "alice", data_dir(fleet.web) / "identity"
    fleet.cli("eu", "operators", "add", "alice", "--role", "administer", "--to", str(alice))
    fleet.cli("eu", "--credentials", str(alice), "status")
    pass_time(fleet, 16 * DAY)
    fleet.turn_off(*fleet.agents)
    pass_time(fleet, 16 * DAY)
    expect_refusal(lambda: fleet.cli("eu", "--credentials", str(alice), "status"), "expired")
    expect("an operator rejoins", is_issued(fleet, alice, in_request=alice), False)
    expect("a workload rejoins", is_issued(fleet, web, in_request=web), True)
