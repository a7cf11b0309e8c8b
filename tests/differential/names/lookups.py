"""`python -m differential.names.lookups USER COUNT NAME=ADDRESS...` prints how many of glibc's lookups were wrong."""

import itertools
import os
import socket
import sys


def resolves_to(name: str, address: str) -> bool:
    """Sends the A and AAAA queries in parallel, from one socket."""
    try:
        return address in {found[4][0] for found in socket.getaddrinfo(name.encode(), None)}
    except socket.gaierror:
        return False


if __name__ == "__main__":
    os.setuid(int(sys.argv[1]))
    pairs = itertools.islice(itertools.cycle(sys.argv[3:]), int(sys.argv[2]))
    print(sum(not resolves_to(*pair.split("=")) for pair in pairs))
