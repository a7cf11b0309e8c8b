"""Sends generated tokens through a proxy with a RequestAuthentication, and compares its verdicts with PyJWT's."""

import argparse
import base64
import itertools
import json
import os
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import jwt

from differential.differences import Differences
from differential.jwt_library.issuers import Issuer, generate_issuer
from differential.jwt_library.keys import Json, private_key, write_jwk
from differential.jwt_library.reference import Verdict, fetch_key_set, is_downgraded, name_difference, verify_token
from differential.jwt_library.servers import PAYLOAD_HEADER, KeyServer, start_application
from differential.jwt_library.tokens import generate_token
from differential.mesh import Mesh, Service, SetupError, Upstream, fetch_page, wait_until

CASES_PER_ISSUER = 8
ISSUERS_PER_OBJECT = 50
UPSTREAM = Upstream("pay.shop", 80)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(cases=CASES_PER_ISSUER * ISSUERS_PER_OBJECT)


class Comparison:
    """One protected service, whose RequestAuthentication is replaced for each batch of issuers."""

    def __init__(self, seed: int, mesh: Mesh, key_server: KeyServer, differences: Differences) -> None:
        self.accepted: list[int] = []
        self._seed, self._mesh, self._key_server, self._differences = seed, mesh, key_server, differences
        self._tls = ssl.create_default_context(cafile=key_server.certificate)
        mesh.start_region("eu")
        mesh.start_proxy("eu", "pay", "shop", services=[Service("pay", UPSTREAM.port, start_application())])
        self._port = mesh.start_proxy("eu", "web", "shop", upstreams=[UPSTREAM]).upstreams[UPSTREAM]

    def run_batch(self, cases: Sequence[int]) -> None:
        numbers = sorted({case // CASES_PER_ISSUER for case in cases})
        issuers = {number: generate_issuer(self._seed, number) for number in numbers}
        rules, key_sets = [], {}
        for number, issuer in issuers.items():
            rule, key_sets[number] = self._publish_keys(issuer)
            rules.append(rule | {"issuer": issuer.name, "audiences": issuer.audiences})
        self._apply_rules(rules, f"probe-{cases[0]}")

        def run_case(case: int) -> None:
            self._compare(case, issuers[case // CASES_PER_ISSUER], key_sets[case // CASES_PER_ISSUER])

        # More at once would keep an unoptimized proxy from answering keepalive pings in time.
        with ThreadPoolExecutor(12) as pool:
            list(pool.map(run_case, cases))
        self._mesh.check_alive()

    def _publish_keys(self, issuer: Issuer) -> tuple[Json, Json]:
        """Returns the fields of the issuer's rule that locate its keys, and the keys that PyJWT gets."""
        if issuer.source == ("inline",):
            return {"jwks": json.dumps(issuer.key_set)}, issuer.key_set
        url = self._key_server.publish(issuer)
        key_set = fetch_key_set(url, self._tls)
        # While a proxy has no keys, each request waits for the whole timeout.
        should_fail = is_downgraded(issuer) or not key_set["keys"]
        return {"jwksUri": url, "timeout": "1s" if should_fail else "15s"}, key_set

    def _apply_rules(self, rules: list[Json], probe_issuer: str) -> None:
        key = private_key(self._seed, "Ed25519", 1)
        probe = {"issuer": probe_issuer, "jwks": json.dumps({"keys": [write_jwk(key, "Ed25519")]})}
        authentication = {
            "apiVersion": "security.istio.io/v1",
            "kind": "RequestAuthentication",
            "metadata": {"name": "issuers", "namespace": "shop"},
            "spec": {"jwtRules": [rule | {"outputPayloadToHeader": PAYLOAD_HEADER} for rule in [*rules, probe]]},
        }
        self._mesh.apply("eu", [authentication])
        token = jwt.encode({"iss": probe_issuer}, key, "EdDSA")
        wait_until("the proxy has the rules", lambda: self._send(token)[1] == token.split(".")[1])

    def _send(self, token: str) -> tuple[int, str]:
        status, body = fetch_page(self._port, "/", {"authorization": f"Bearer {token}"})
        return status, body.strip()

    def _compare(self, case: int, issuer: Issuer, key_set: Json) -> None:
        token = generate_token(self._seed, case, issuer)
        library = verify_token(token.text, issuer, key_set)
        status, body = self._send(token.text)
        is_verified = status == 200 and body != ""
        isthmus = Verdict(json.loads(base64.urlsafe_b64decode(body + "=="))) if is_verified else Verdict(None, body)
        self._differences.count_case()
        if not is_verified and status != 401:
            kind = f"status {status} without claims"
        elif library.claims != isthmus.claims:
            kind = name_difference(issuer, token, key_set, library, isthmus)
        else:
            if is_verified:
                self.accepted.append(case)
            return
        detail = (
            f"issuer: {issuer.product}, {issuer.key_type} key, {issuer.encoding}, from {' '.join(issuer.source)}\n"
            f"token: {token.change}, {json.dumps(token.header)} {json.dumps(token.claims)[:400]}\n"
            f"PyJWT: {library.reason}\nIsthmus: {isthmus.reason}"
        )
        self._differences.add(kind, case, detail)


def run(args: argparse.Namespace) -> int:
    if args.only and not args.only.isdigit():
        raise SetupError("--only takes the number of a case")
    cases = [int(args.only)] if args.only else range(args.cases)
    differences = Differences(args, "From JWT libraries")
    key_server = KeyServer(args.seed, args.directory)
    os.environ["SSL_CERT_FILE"] = str(key_server.certificate)
    with Mesh(args.isthmus, args.directory) as mesh:
        comparison = Comparison(args.seed, mesh, key_server, differences)
        for _, batch in itertools.groupby(cases, lambda case: case // (CASES_PER_ISSUER * ISSUERS_PER_OBJECT)):
            comparison.run_batch(list(batch))
    print(f"both accepted {len(comparison.accepted)} tokens")
    return differences.report()
