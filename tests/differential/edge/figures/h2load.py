"""Runs h2load, with the same TLS parameters for every server."""

import re

from differential.edge.lab import SHOP
from differential.mesh import SetupError, run_program


def run_h2load(port: int, *options: object) -> int:
    """Returns the number of responses. All must be successful."""
    tls = ["--tls13-ciphers", "TLS_AES_128_GCM_SHA256", "--groups", "X25519"]
    output = run_program("h2load", *tls, *options, f"https://{SHOP}:{port}/pay")
    # h2load counts a status line without a reason phrase as failed, and HAProxy forwards a 200 in that form.
    responses = re.search(r"^requests: (\d+) total, \1 started, \1 done, .* 0 errored", output, re.MULTILINE)
    if not responses or " 0 3xx, 0 4xx, 0 5xx" not in output:
        raise SetupError(f"requests to port {port} failed:\n{output[-1500:]}")
    return int(responses[1])
