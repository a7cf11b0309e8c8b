"""Checks regions under an external CA. `--only` takes names separated by commas."""

import argparse
import time

from differential.checks import Groups, add_check_arguments, expect_refusal, run_checks
from differential.external_ca.company import CA_EXTENSIONS, Vault, create_self_signed
from differential.external_ca.site import FAST_ROTATION, SHORT_LIFETIME, Site, verify_chain
from differential.external_ca.traffic import measure_handshakes


def check_files(site: Site) -> None:
    site.start_region("eu", registry_toml=FAST_ROTATION)
    canceled = site.cli("eu", "ca", "request")
    site.cli("eu", "ca", "request", "--cancel")
    request = site.cli("eu", "ca", "request")
    assert request != canceled
    site.restart_registry("eu")
    assert site.cli("eu", "ca", "request") == request
    expect_refusal(lambda: site.import_chain("eu", site.ca.sign(request, "")), "is not a CA")
    expect_refusal(lambda: site.import_chain("eu", site.ca.issue("other").read_text()), "this region's key")
    expect_refusal(lambda: site.import_chain("eu", site.ca.root.with_suffix(".key").read_text()), "private key")
    chain = site.ca.sign(request, CA_EXTENSIONS + "nameConstraints=critical,permitted;URI:eu")
    site.import_chain("eu", f"Bag Attributes\n{chain}".replace("\n", "\r\n"), "utf-16")
    site.wait_for_status("eu", "signs under the company's CA", lambda it: it["issuer"] == "CN=Platform")
    before = site.status("eu")
    site.sign_and_import("eu", days=20)
    after = site.status("eu")
    assert after["issuing_ends_ms"] > before["issuing_ends_ms"] and after["sequence"] == before["sequence"]
    site.start_proxy("eu", "pay", "shop")
    site.verify_workload("eu", "pay")


def check_creation(site: Site) -> None:
    vault = Vault(site.ca)
    vault.set_capability("deny")
    with_token = vault.signer_toml(vault.token_login)
    expect_refusal(lambda: site.start_region("eu", registry_toml=with_token), "permission denied")
    vault.set_capability("update")
    settings = {"eu": with_token, "us": vault.signer_toml(vault.app_role_login), "ap": site.ca.authority_toml("ap")}
    for region, toml in settings.items():
        site.start_region(region, registry_toml=toml)
        site.verify_workload(region, "gateway")
        assert not list(site.directory.rglob("root-key.pem"))
    expect_refusal(lambda: verify_chain(site.chain("us", "gateway"), site.bundle("ap")), "unable to get")
    assert "nothing to do" in site.sign_and_import("ap")
    ends = site.status("eu")["issuing_ends_ms"]
    site.cli("eu", "ca", "request")
    site.wait_for_status("eu", "has renewed", lambda it: it["issuing_ends_ms"] > ends and it["sequence"] == 1)


def check_self_signed(site: Site) -> None:
    """`ca_file` may be the server's own certificate, but not another one with the same name."""
    vault = Vault(site.ca, self_signed=True)
    site.start_region("eu", registry_toml=vault.signer_toml(vault.token_login))
    site.verify_workload("eu", "gateway")
    vault.ca_file = create_self_signed(site.directory / "other.pem")
    expect_refusal(
        lambda: site.start_region("us", registry_toml=vault.signer_toml(vault.token_login)), "invalid peer certificate"
    )


def check_expiry(site: Site) -> None:
    """A signer fails until the certificate has expired, and an operator recovers the region by hand."""
    vault = Vault(site.ca)
    site.start_region("eu", registry_toml=FAST_ROTATION + vault.signer_toml(vault.token_login, SHORT_LIFETIME))
    vault.put("sys/seal")
    site.wait_for_status("eu", "reports the signer", lambda it: "sealed" in it["signer_error"])
    assert "authority-signer-failing" in site.doctor("eu")
    site.wait_for_status("eu", "has expired", lambda it: it["issuing_ends_ms"] / 1000 + 5 < time.time())
    site.restart_registry("eu")
    assert "authority-expired" in site.doctor("eu")
    site.sign_and_import("eu")
    site.wait_for_status("eu", "has recovered", lambda it: it["issuer"] == "CN=Platform" and not it["signer_error"])
    site.start_proxy("eu", "pay", "shop")
    site.verify_workload("eu", "pay")


GROUPS: Groups[Site] = {
    "default": {"files": check_files, "creation": check_creation, "self-signed": check_self_signed},
    "slow": {"expiry": check_expiry, "traffic": measure_handshakes},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_check_arguments(parser, GROUPS, jobs=1)


def run(args: argparse.Namespace) -> int:
    return run_checks(args, GROUPS, Site)
