"""Follows the guide against imitations of identity providers and clouds."""

import json
import re
from urllib.parse import urlsplit

from differential.checks import expect, list_findings
from differential.oidc.imitation import GUIDE, REDIRECT_URI, Imitation, Quirks
from differential.oidc.site import Site, build_object, expect_login, wait_for_endpoints

ACCOUNT = {"namespace": "shop", "serviceAccount": "pay"}


def check_providers(site: Site) -> None:
    provider = Imitation(site)
    provider.start_region()
    site.redirect_options = ()
    google = Quirks(client_secret="a&b", verification_key="verification_url")
    for provider.quirks, options in [
        (Quirks(redirect_uri=REDIRECT_URI), []),
        (Quirks(device_pkce=True, failing_polls=1), ["--device"]),
        (google, ["--client-secret=a&b", "--device"]),
        (google, ["--client-secret=a&b"]),
    ]:
        expect_login(site, "ann", 0, "logged in", *options)
    expect_login(site, "ann", 1, "--client-secret")
    site.set_variables(ISTHMUS_CLIENT_SECRET="a&b")
    expect_login(site, "ann", 0, "is in use", f"--redirect-port={provider.port}")


def check_slow_poll(site: Site) -> None:
    provider = Imitation(site)
    provider.start_region()
    provider.quirks.token_seconds = 6
    expect_login(site, "ann", 0, "logged in", "--device")


def check_clouds(site: Site) -> None:
    cloud = Imitation(site)
    cloud.start_region()

    def redirect_recipe(platform: str, response: object) -> str:
        """The guide's command, with the imitation in place of the metadata service."""
        [command] = re.findall(rf"^\| {platform} \| `(curl .*?)`", GUIDE, re.M)
        [url] = map(urlsplit, re.findall(r"\w+://[^']+", command))
        cloud.pages[url.path] = response
        return str(command.replace(f"{url.scheme}://{url.netloc}", site.url).replace("\\|", "|"))

    number, arn = "4520031799277581759", "arn:aws:ec2:eu-west-1:123456789012:instance/i-0abc"
    google = cloud.sign(sub="google", aud="isthmus:eu", google={"compute_engine": {"instance_id": number}})
    azure = {"access_token": cloud.sign(sub="azure", aud="isthmus:eu"), "token_type": "Bearer"}
    aws = cloud.sign(sub="aws", aud="isthmus:eu", **{"https://sts.amazonaws.com/": {"ec2_source_instance_arn": arn}})
    for name, workload, command, name_claim in [
        ("google", number, redirect_recipe("Google Compute Engine", google), re.findall("nameClaim: (.*)", GUIDE)[0]),
        ("azure", "vm", redirect_recipe("Azure", azure), None),
        ("aws", arn, f"echo {aws}", re.findall("On EC2, `(.*?)`", GUIDE)[0]),
    ]:
        binding = build_object("OidcBinding", name, issuer="id", claims=[{"claim": "sub", "value": name}], **ACCOUNT)
        if name_claim:
            binding["spec"]["nameClaim"] = re.findall(r"[\w:/.]+", name_claim)
        site.apply("eu", [binding])
        options = [f"--set=workload.id={workload}", f"--set=identity.oidc_token_command={command}"]
        site.boot(name, *options, CURL_CA_BUNDLE=str(site.ca), HOME="/nonexistent")
    wait_for_endpoints(site, 3)


def check_shared_issuer(site: Site) -> None:
    # With fixed keys, the registry does not contact the issuer.
    keys = json.dumps(Imitation(site).pages["/jwks_uri"])
    site.start_registry()
    issuer = build_object("OidcIssuer", "github", url="https://token.actions.githubusercontent.com", jwks=keys)
    claims = [{"claim": "environment", "value": "production"}, {"claim": "repository_id", "value": "7"}]
    wide, narrow = (build_object("OidcBinding", "ci", issuer="github", claims=claims[:n], **ACCOUNT) for n in (1, 2))
    for objects, count in [([wide, issuer], 1), ([wide], 1), ([issuer], 1), ([issuer, narrow], 0)]:
        done = site.try_cli("eu", "apply", "-f", "-", input="\n---\n".join(map(json.dumps, objects)), check=True)
        expect("warnings of apply", (done.stdout + done.stderr).count("admits other customers"), count)
        expect("warnings of doctor", str(list_findings(site, "oidc-issuer")).count("repository_id"), count)
