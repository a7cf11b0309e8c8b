"""With default settings, a registry that is down for a night stops changes, not traffic."""

import shutil
import time
from pathlib import Path

from cryptography import x509

from differential.checks import call, eventually, expect, list_findings
from differential.edge.objects import build_object
from differential.mesh import Proxy, fetch_page, run_program, try_program
from differential.recovery.fleet import DAY, HOUR, Fleet, data_dir


def read_hours_left(fleet: Fleet, directory: Path) -> float:
    leaf = x509.load_pem_x509_certificate((directory / "svid.pem").read_bytes())
    return (leaf.not_valid_after_utc.timestamp() - time.time() - fleet.offset) / HOUR


def expect_calls(when: str, *clients: Proxy) -> None:
    expect(when, [call(it, "http://pay.shop/") for it in clients], [(200, "pay")] * len(clients))


def check_night(fleet: Fleet) -> None:
    fleet.start()
    remote, files = fleet.add_peer(), fleet.directory / "application"
    job = fleet.add_machine("job", f'spiffe.directory = "{files}"')
    node, machines = fleet.nodes[0], [*fleet.agents, job]
    expect_calls("in the evening", job)

    # No certificate gets older than 36 minutes, so the outage below starts at about the worst time.
    fleet.advance(37 * 60)
    identities = [files, *(data_dir(it) / "identity" for it in (node, *machines))]
    eventually("old certificates", lambda: [it for it in identities if read_hours_left(fleet, it) < 24.5], [])
    eventually("doctor's forecast", lambda: "workloads have 24h" in fleet.try_cli("eu", "doctor").stdout)
    fleet.turn_off(node)
    fleet.advance(36 * 60)

    for hours, left in ((12, "11h"), (11, "")):
        fleet.advance(hours * HOUR)
        expect_calls("running proxies", fleet.web, job, remote)
        # Open connections would hide a certificate that no handshake accepts.
        fleet.turn_off(*machines, remote)
        shutil.rmtree(files)
        fleet.turn_on(*machines, remote)
        fleet.expect_ready("without the registry", *machines, remote)
        expect_calls("restarted proxies", fleet.web, job, remote)
        expect("the application's certificate is valid", fleet.has_valid_certificate(files), True)
        findings = list_findings(fleet, "certificates-running-out")
        assert f"have at least {left}" in str(findings), findings

    fleet.advance(DAY)
    eventually("readiness after the expiry", lambda: {fetch_page(it.admin, "/ready")[0] for it in machines}, {503})
    assert "may have expired" in str(list_findings(fleet, "certificates-running-out"))
    fleet.turn_on(node)
    fleet.expect_service("with the registry")


def check_full_disk(fleet: Fleet) -> None:
    """A policy, a certificate and a node arrive while the disk is full. Nothing changes after that."""
    disk = fleet.directory / "eu-pay"
    disk.mkdir()
    run_program("mount", "--types", "tmpfs", "--options", "size=1m", "tmpfs", disk)
    try:
        fleet.start()
        # A write in progress would free space.
        eventually("the view is saved", lambda: b"/direct" in (disk / "view").read_bytes())
        try_program("dd", "if=/dev/zero", f"of={disk}/filler", "bs=4k", "count=300")
        fleet.nodes.append(fleet._add_node(2, ""))
        fleet.advance(HOUR * 3 // 4)
        deny = {"action": "DENY", "rules": [{}]}
        fleet.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "close-pay", deny)])
        eventually("the policy applies", lambda: call(fleet.web, "http://pay.shop/")[0], 403)
        expected = ("routing state could not be saved", "certificate renewed", fleet.node_addresses[1])
        eventually("missing in the log", lambda: [it for it in expected if it not in fleet.pay.log.read_text()], [])
        fleet.turn_off(*fleet.nodes)

        def list_saved() -> list[bool]:
            has_node = fleet.node_addresses[1] in (disk / "nodes").read_text()
            has_policy = b"close-pay" in (disk / "view").read_bytes()
            return [has_policy, read_hours_left(fleet, disk / "identity") > 24.5, has_node]

        expect("policy, certificate and node on the full disk", list_saved(), [False] * 3)
        (disk / "filler").unlink()
        eventually("policy, certificate and node on disk", list_saved, [True] * 3)
        fleet.turn_off(fleet.pay)
        fleet.turn_on(fleet.pay)
        eventually("the policy applies after a restart", lambda: call(fleet.web, "http://pay.shop/")[0], 403)
    finally:
        run_program("umount", "--lazy", disk)
