"""Checks JWT-SVIDs with the client libraries and Vault."""

import json
import signal
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]
import jwt
from spiffe import JwtSource, JwtSvid, TrustDomain, WorkloadApiClient
from spiffe._proto import workload_pb2 as messages

from differential.mesh import SETUP_TIMEOUT_SECONDS, allocate_port, format_toml, try_program, wait_until
from differential.soak.usage import read_metric
from differential.spiffe_clients.site import PAY_ID, WEB_ID, Result, Site

LIFETIME_SECONDS = 300
CACHE_ENTRIES = 256
# The shortest that a bundle endpoint allows.
ROTATION_TOML = "[rotation]\npublish_wait = '5m'\n"


def call(socket: Path, method: str, request: Any, timeout: float = SETUP_TIMEOUT_SECONDS) -> bytes | str:
    """Returns the response, or the name of the status."""
    with grpc.insecure_channel(f"unix://{socket}") as channel:
        send = channel.unary_unary(f"/SpiffeWorkloadAPI/{method}")
        try:
            return bytes(send(request.SerializeToString(), timeout, [("workload.spiffe.io", "true")]))
        except grpc.RpcError as error:
            return str(error.code().name)


def fetch(socket: Path, *audience: str, subject: str = "", timeout: float = SETUP_TIMEOUT_SECONDS) -> str:
    """Returns the token, or the name of the status."""
    reply = call(socket, "FetchJWTSVID", messages.JWTSVIDRequest(audience=audience, spiffe_id=subject), timeout)
    return reply if isinstance(reply, str) else messages.JWTSVIDResponse.FromString(reply).svids[0].svid


def obtain(socket: Path, *audience: str) -> str:
    """Like `fetch`, but waits for a slow registry."""
    wait_until("the registry responds", lambda: fetch(socket, *audience) != "UNAVAILABLE")
    return fetch(socket, *audience)


def validate(socket: Path, token: str, audience: str = "vault") -> str:
    """Returns the SPIFFE ID, or the name of the status."""
    reply = call(socket, "ValidateJWTSVID", messages.ValidateJWTSVIDRequest(audience=audience, svid=token))
    return reply if isinstance(reply, str) else messages.ValidateJWTSVIDResponse.FromString(reply).spiffe_id


def read_claims(token: str) -> dict[str, Any]:
    return jwt.decode(token, options={"verify_signature": False})


def count_events(site: Site, event: str) -> float:
    return read_metric(site.web, "isthmus_spiffe_jwt_total", f'"{event}"')


class Verifiers:
    """Long-running clients that follow the keys."""

    def __init__(self, site: Site) -> None:
        wait_until("the proxy has the keys", lambda: validate(site.socket, "a.b.c") != "UNAVAILABLE")
        obtain(site.socket, "vault")
        self._site, self._go = site, site.start_go("verify", WEB_ID)
        self._source = JwtSource(timeout_in_seconds=SETUP_TIMEOUT_SECONDS)

    def find_refusals(self, token: str) -> list[str]:
        bundle = self._source.get_bundle_for_trust_domain(TrustDomain("eu"))
        assert bundle and self._go.stdout
        print(token, file=self._go.stdin, flush=True)
        outcomes = {
            "spiffe": str(JwtSvid.parse_and_validate(token, bundle, {"vault"}).spiffe_id),
            "go-spiffe": self._go.stdout.readline().strip(),
            "proxy": validate(self._site.socket, token),
            "Vault": self._site.issuer.log_in(token),
        }
        return [f"{name}: {outcome}" for name, outcome in outcomes.items() if outcome not in (WEB_ID, "OK")]

    def close(self) -> None:
        self._go.communicate()
        self._source.close()


def check_logins(site: Site, verifiers: Verifiers) -> Iterator[Result]:
    token, socket = obtain(site.socket, "vault"), site.socket
    yield "the guide's login", site.issuer.log_in(site.issuer.fetch_token()), "OK"
    yield "the libraries, the proxy and Vault accept a token", verifiers.find_refusals(token), []
    with WorkloadApiClient() as client:
        yield "spiffe validates through the proxy", str(client.validate_jwt_svid(token, "vault").spiffe_id), WEB_ID
    claims = read_claims(token)
    yield "lifetime", claims["exp"] - claims["iat"], LIFETIME_SECONDS
    reply = call(socket, "ValidateJWTSVID", messages.ValidateJWTSVIDRequest(audience="vault", svid=token))
    assert isinstance(reply, bytes), reply
    yield "validation returns the claims", messages.ValidateJWTSVIDResponse.FromString(reply).claims == claims, True
    audience = ['a","sub":"b', "ü\\"]
    other = obtain(socket, *audience)
    yield "an audience stays text", read_claims(other)["aud"], audience
    splits = [["x", "yz"], ["xy", "z"], ["x,yz"]]
    yield "similar audiences (spire#4309)", [read_claims(obtain(socket, *it))["aud"] for it in splits], splits
    yield "validation needs an audience (spire#616)", validate(socket, token, ""), "INVALID_ARGUMENT"
    yield "Vault refuses another audience", "aud" in site.issuer.log_in(other), True
    altered = f"{token.rpartition('.')[0]}.{other.rpartition('.')[2]}"
    yield "invalid tokens", {validate(socket, it) for it in (other, altered, "", "a.b.c")}, {"INVALID_ARGUMENT"}
    invalid: list[list[str]] = [[], [""], ["a\n"], ["a"] * 17, ["a" * 2049]]
    yield "invalid audiences", {fetch(socket, *it) for it in invalid}, {"INVALID_ARGUMENT"}
    yield "another identity", fetch(socket, "vault", subject=PAY_ID), "PERMISSION_DENIED"


def check_documents(site: Site) -> Iterator[Result]:
    discovery, url = site.issuer.fetch_document(".well-known/openid-configuration"), site.issuer.url
    yield "an issuer with a path (spire#5696)", (discovery["issuer"], discovery["jwks_uri"]), (url, f"{url}keys")
    lists = ("claims", "response_types", "subject_types", "id_token_signing_alg_values")
    missing = [name for name in lists if not discovery.get(f"{name}_supported")]
    (key,) = site.issuer.fetch_document("keys")["keys"]
    yield "the fields that clouds need (concourse#9224)", (missing, key["use"]), ([], "sig")
    registry = "spiffe://eu/ns/isthmus-system/sa/registry"
    keys, _ = site.start_go("keys", registry, f"https://127.0.0.1:{site.bundle_port}", site.roots).communicate()
    yield "go-spiffe finds the key in our bundle", keys.split(), [key["kid"]]


def check_joining(site: Site) -> Iterator[Result]:
    issuer = {"url": site.issuer.url, "jwks": json.dumps(site.issuer.fetch_document("keys"))}
    claims = [{"claim": "sub", "value": WEB_ID}]
    binding = {"issuer": "own", "claims": claims, "namespace": "shop", "serviceAccount": "web"}
    for kind, spec in (("OidcIssuer", issuer), ("OidcBinding", binding)):
        site.apply("eu", [{"apiVersion": "isthmus.dev/v1", "kind": kind, "metadata": {"name": "own"}, "spec": spec}])
    token, config = site.directory / "join.jwt", site.directory / "joiner.toml"
    token.write_text(obtain(site.socket, "isthmus:eu"))
    settings = {
        "region": "eu",
        "cluster": "eu",
        "data_dir": str(site.directory / "joiner"),
        "registry": [f"127.0.0.1:{site.region.api}"],
        "workload": {"id": "joiner", "namespace": "shop", "service_account": "web"},
        "inbound": {"listen": f"127.0.0.1:{allocate_port()}"},
        "identity": {"oidc_token_file": str(token), "anchors": site.roots.read_text()},
    }
    config.write_text("".join(f"{key} = {format_toml(value)}\n" for key, value in settings.items()))
    done = try_program(site.isthmus, "proxy", "--config", config, timeout=SETUP_TIMEOUT_SECONDS)
    yield "a token cannot join, even with a binding", "registries refuse" in done.stderr or done.stderr, True


def check_revocation(site: Site) -> Iterator[Result]:
    socket = site.directory / "batch.sock"
    batch = site.start_proxy("eu", "batch", "shop", extra_toml=f'spiffe.socket = "{socket}"')
    token = obtain(socket, "vault")
    yield "Vault refuses another workload", "sub" in site.issuer.log_in(token), True
    yield "another proxy validates its token", validate(site.socket, token), "spiffe://eu/ns/shop/sa/batch"
    site.cli("eu", "revoke", "workload", "eu-batch")
    wait_until("the cached token is withheld", lambda: fetch(socket, "vault") == "PERMISSION_DENIED")
    wait_until("its earlier token is refused", lambda: validate(site.socket, token) == "INVALID_ARGUMENT")
    yield "a revoked workload gets no token", obtain(socket, "new"), "PERMISSION_DENIED"
    site.kill(batch)


def check_rotation(site: Site, verifiers: Verifiers, is_external: bool) -> Iterator[Result]:
    """Replaces the CA of three nodes, and keeps using the newest token and the oldest one that has not expired."""
    ports = [allocate_port(), allocate_port()]
    for number, port in enumerate(ports, 2):
        site.join_node("eu", number, site.issuer.registry_toml(port) + ROTATION_TOML)
    certificate, first = site.issuer.renew_certificate(), obtain(site.socket, "vault")
    if is_external:
        chain = site.directory / "chain.pem"
        chain.write_text(site.issuer.company.sign(site.cli("eu", "ca", "request")))
        site.cli("eu", "ca", "import", "--chain", str(chain), "--root", str(site.issuer.company.root))
    else:
        site.cli("eu", "ca", "rotate")
    old, tokens = jwt.get_unverified_header(first)["kid"], [first]
    stages, refusals = dict[tuple[str, int], None](), list[str]()

    def is_old_key_withdrawn() -> bool:
        time.sleep(2)
        tokens.append(fetch(site.socket, "vault", str(len(tokens))))
        keys = site.issuer.fetch_document("keys")["keys"]
        stages["old" if jwt.get_unverified_header(tokens[-1])["kid"] == old else "new", len(keys)] = None
        oldest = next(it for it in tokens if read_claims(it)["exp"] > time.time() + 10)
        for token in (oldest, tokens[-1], fetch(site.socket, "vault")):
            refusals.extend(verifiers.find_refusals(token))
        return all(key["kid"] != old for key in keys)

    wait_until("the old key is withdrawn", is_old_key_withdrawn, LIFETIME_SECONDS + SETUP_TIMEOUT_SECONDS)
    yield "the signing key, and how many are published", list(stages)[-3:], [("old", 2), ("new", 2), ("new", 1)]
    yield f"refusals in {3 * (len(tokens) - 1)} uses at each verifier", refusals, []
    keys = site.issuer.fetch_document("keys")
    yield "all nodes have the same keys", [site.issuer.fetch_document("keys", it) == keys for it in ports], [True, True]
    served = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("localhost", site.bundle_port)))
    yield "the issuer's certificate was reloaded", served == certificate, True
    site.kill(site.region.registry)
    yield "another node's token", verifiers.find_refusals(obtain(site.socket, "vault", "moved")), []


def check_load(site: Site) -> Iterator[Result]:
    with ThreadPoolExecutor(64) as pool:
        shared = set(pool.map(lambda _: fetch(site.socket, "vault"), range(640)))
        yield "640 requests share one token", (len(shared), count_events(site, "fetched")), (1, 1)
        audiences = [str(number) for number in range(10 * CACHE_ENTRIES)]
        issued = pool.map(lambda audience: read_claims(obtain(site.socket, audience))["aud"][0], audiences)
        yield f"{len(audiences)} audiences get their own tokens", list(issued) == audiences, True
    cached = count_events(site, "fetched") - count_events(site, "evicted")
    yield "the cache is limited (spire#5633)", cached, CACHE_ENTRIES


def check_outage(site: Site) -> Iterator[Result]:
    registry, socket, keys = site.region.registry, site.socket, site.issuer.fetch_document("keys")
    token = obtain(socket, "vault")
    wait_until("the proxy has the keys", lambda: validate(socket, token) == WEB_ID)
    time.sleep(LIFETIME_SECONDS / 2 + 1)
    registry.process.send_signal(signal.SIGSTOP)
    yield "a registry that hangs, and a deadline of 5 s (spire#5994)", fetch(socket, "vault", timeout=5) == token, True
    with ThreadPoolExecutor(128) as pool:
        subjects = set(pool.map(lambda _: validate(socket, token), range(2000)))
    yield "validations do not fill the queue", (subjects, count_events(site, "overflow")), ({WEB_ID}, 0)
    yield "a new audience meanwhile", fetch(socket, "new"), "UNAVAILABLE"
    registry.process.stop()
    yield "a registry that is down", validate(socket, fetch(socket, "vault")), WEB_ID
    wait_until("the token is withheld", lambda: fetch(socket, "vault") == "UNAVAILABLE", LIFETIME_SECONDS)
    yield "no expired token is served", read_claims(token)["exp"] > time.time(), True
    site.restart(registry)
    registry.process.wait_for_page(registry.admin)
    yield "a restarted registry", site.issuer.log_in(obtain(socket, "vault")), "OK"
    yield "it has the same keys", site.issuer.fetch_document("keys") == keys, True
    registry.process.stop()
    site.issuer.remove_certificate()
    site.restart(registry)
    registry.process.wait_for_page(registry.admin)
    yield "it starts without the issuer's certificate", validate(socket, obtain(socket, "vault", "late")), WEB_ID
