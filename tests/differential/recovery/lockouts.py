"""The machines that must stay out, and what `doctor` says about them."""

import shutil

from differential.checks import eventually, expect, list_findings
from differential.mesh import Daemon
from differential.recovery.fleet import DAY, HOUR, Fleet, data_dir

FINDING = "machine-locked-out"


def expect_refused(fleet: Fleet, machine: Daemon) -> None:
    fleet.turn_on(machine)
    eventually(f"{machine.name} exits with an error", lambda: bool(machine.process.poll()))


def expect_lockout(fleet: Fleet, machine: Daemon, cause: str) -> None:
    """Also follows the advice, which must end the finding."""
    expect_refused(fleet, machine)
    eventually("a finding once its lease has ended", lambda: bool(list_findings(fleet, FINDING)))
    findings = list_findings(fleet, FINDING)
    expect(f"the number of findings in {findings}", len(findings), 1)
    for text in ("gateway" if machine is fleet.gateway else machine.name, "127.0.0.1", cause):
        assert text in findings[0], f"expected {text!r} in {findings}"
    _, *command = findings[0].split("`")[1].split()
    machine.config.with_suffix(".token").write_text(fleet.cli("eu", *command))
    fleet.turn_on(machine)
    fleet.expect_ready("with a new token", machine)
    eventually("findings after the repair", lambda: list_findings(fleet, FINDING), [])


def pass_time(fleet: Fleet, seconds: int) -> None:
    fleet.advance(seconds)
    fleet.expect_renewed(f"after {seconds // HOUR} h", *(it for it in fleet.daemons if it.process.poll() is None))


def revoke_pay(fleet: Fleet, subject: str) -> None:
    fleet.turn_off(fleet.pay)
    fleet.query("eu", "revoke", *subject.split(), "--force")


def check_too_late(fleet: Fleet) -> None:
    fleet.start()
    fleet.turn_off(*fleet.agents)
    pass_time(fleet, 30 * DAY)
    fleet.turn_on(fleet.web)
    fleet.expect_ready("29 days after the expiry", fleet.web)
    pass_time(fleet, 2 * DAY)
    for machine in (fleet.pay, fleet.gateway):
        expect_lockout(fleet, machine, "certificates.rejoin_within")
    fleet.expect_service("after the repair")


def check_turned_off(fleet: Fleet) -> None:
    fleet.start(registry_toml='certificates.rejoin_within = "0s"')
    fleet.turn_off(*fleet.agents)
    pass_time(fleet, 2 * DAY)
    expect_lockout(fleet, fleet.pay, "certificates.rejoin_within")


def check_revoked(fleet: Fleet, subject: str) -> None:
    fleet.start()
    revoke_pay(fleet, subject)
    pass_time(fleet, 2 * DAY)
    expect_refused(fleet, fleet.pay)
    expect("findings about a revoked machine", list_findings(fleet, FINDING), [])
    fleet.query("eu", "revoke", *subject.split(), "--undo")
    expect_lockout(fleet, fleet.pay, "revocation was undone")
    fleet.expect_service("after the repair")


def check_restored(fleet: Fleet) -> None:
    fleet.start()
    node, snapshot = fleet.nodes[0], str(fleet.directory / "snapshot")
    fleet.cli("eu", "registry", "snapshot", "save", snapshot)
    revoke_pay(fleet, "workload eu-pay")
    pass_time(fleet, 2 * DAY)
    fleet.turn_off(node)
    shutil.rmtree(data_dir(node))
    fleet.cli("eu", "registry", "snapshot", "restore", snapshot, "--config", str(node.config))
    fleet.turn_on(node)
    fleet.expect_renewed("after the restore", node)
    expect_lockout(fleet, fleet.pay, "restored")
    fleet.expect_service("after the repair")


def check_key_lost(fleet: Fleet) -> None:
    fleet.start()
    for machine in (fleet.pay, fleet.gateway):
        fleet.turn_off(machine)
        (data_dir(machine) / "identity/key.pem").write_text("")
        expect_lockout(fleet, machine, "key is missing or damaged")
    fleet.expect_service("after the repair")
