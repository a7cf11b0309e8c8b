"""Usage: client.py HOST COUNT. Resolves and calls HOST each time, and prints how often each outcome occurred.

Debian's python3-minimal has no HTTP client, and names are bytes so that they need no IDNA codec.
"""

import socket
import sys
from collections import Counter


def call(host: bytes) -> str:
    try:
        # The sidecar forwards this query, which leaves a connection tracking entry.
        socket.getaddrinfo(b"kubernetes.default", 443)
        family, kind, _, _, address = socket.getaddrinfo(host, 80, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as connection:
            connection.settimeout(10)
            connection.connect(address)
            connection.sendall(b"GET / HTTP/1.1\r\nHost: " + host + b"\r\nConnection: close\r\n\r\n")
            status = connection.makefile("rb").read().partition(b"\r\n")[0].decode()
    except OSError as error:
        return str(error)
    return "ok" if status.startswith("HTTP/1.1 200") else status or "closed"


outcomes = Counter(call(sys.argv[1].encode()) for _ in range(int(sys.argv[2])))
print(", ".join(f"{count} {outcome}" for outcome, count in outcomes.most_common()))
