"""Logs in at Keycloak with the guide's objects, through a proxy."""

import json
import re
import shutil
from pathlib import Path

from differential.checks import eventually, expect_refusal, list_findings
from differential.mesh import HOST_ADDRESS, Process, allocate_port, require_tools
from differential.oidc.forward_proxy import start_tinyproxy
from differential.oidc.imitation import GUIDE, REDIRECT_URI
from differential.oidc.site import Site, expect_login, wait_for_log


def build_realm() -> dict[str, object]:
    config = {"claim.name": "groups", "full.path": "false", "id.token.claim": "true"}
    mapper = {"name": "groups", "protocol": "openid-connect", "protocolMapper": "oidc-group-membership-mapper"}
    client = {"redirectUris": [REDIRECT_URI], "protocolMappers": [mapper | {"config": config}]}
    device, pkce = {"oauth2.device.authorization.grant.enabled": "true"}, {"pkce.code.challenge.method": "S256"}
    ann = {"username": "ann", "firstName": "Ann", "lastName": "Lee", "email": "ann@example.com", "enabled": True}
    return {
        "realm": "company",
        "enabled": True,
        "oauth2DevicePollingInterval": 1,
        "groups": [{"name": "sre"}],
        "users": [ann | {"groups": ["sre"], "credentials": [{"type": "password", "value": "any"}]}],
        "clients": [
            client | {"clientId": "isthmus", "publicClient": True, "attributes": device | pkce},
            client | {"clientId": "confidential", "secret": "a&b", "attributes": device},
        ],
    }


def start_keycloak(site: Site) -> Process:
    require_tools("java", "kc.sh")
    # Keycloak writes to its own directory.
    home, port = site.directory / "keycloak", allocate_port()
    shutil.copytree(Path(str(shutil.which("kc.sh"))).resolve().parents[1], home)
    (home / "data/import").mkdir(parents=True, exist_ok=True)
    (home / "data/import/company-realm.json").write_text(json.dumps(build_realm()))
    site.create_certificate()
    site.url = f"https://{HOST_ADDRESS}:{port}/realms/company"
    listen = [f"--http-host={HOST_ADDRESS}", f"--http-port={allocate_port()}", f"--https-port={port}"]
    tls = [f"--https-certificate-file={site.ca}", f"--https-certificate-key-file={site.key}"]
    # Java resolves the machine's name.
    rename = ["unshare", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "-"]
    return Process(home.with_suffix(".log"), *rename, home / "bin/kc.sh", "start-dev", "--import-realm", *listen, *tls)


def check_login(site: Site) -> None:
    objects = re.findall(r"## People.*?```yaml\n(.*?)```", GUIDE, re.S)[0]

    def change_issuer(old: str, new: str) -> None:
        nonlocal objects
        assert old in objects
        objects = objects.replace(old, new)
        site.cli("eu", "apply", "-f", "-", stdin=objects)
        eventually("findings", lambda: list_findings(site, "oidc-issuer"), [])

    with start_keycloak(site) as keycloak:
        wait_for_log(keycloak, "Listening on")
        site.set_variables(HTTPS_PROXY=start_tinyproxy(site))
        site.start_registry()
        site.redirect_options = ()
        roots = json.dumps(site.ca.read_text())
        change_issuer('"https://id.example.com"', f'"{site.url}", caCertificates: {roots}, deviceFlow: true')
        expect_login(site, "ann", 0, "operator-operate")
        expect_login(site, "ann", 0, "operator-operate", "--device")
        assert "OidcBinding" in site.cli_as("ann", "get")

        change_issuer("clientId: isthmus", "clientId: confidential")
        expect_refusal(lambda: site.log_in("ann", "--device"), "--client-secret")
        site.set_variables(ISTHMUS_CLIENT_SECRET="a&b")
        expect_login(site, "ann", 0, "operator-operate")
        expect_login(site, "ann", 0, "operator-operate", "--device")

        change_issuer("[email]", "[email, groups]")
        expect_login(site, "ann", 1, "spec.scopes")
