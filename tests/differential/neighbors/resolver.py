"""The system's DNS server in the suite's namespaces, with a pod's search list. It knows only one name."""

import socket
import socketserver
import struct
import subprocess
import threading
import time
from pathlib import Path

from differential.mesh import HOST_ADDRESS

GATEWAY_HOST = "gateway.test"
DELAY_SECONDS = 0.25


class Resolver(socketserver.BaseRequestHandler):
    """Lookups of the gateway are slow, or dropped while `is_down`."""

    is_down = False
    dropped = 0

    def handle(self) -> None:
        query, server = self.request
        question = query[12 : query.index(0, 12) + 5]
        if question.startswith(b"\7gateway"):
            if Resolver.is_down:
                Resolver.dropped += 1
                return
            time.sleep(DELAY_SECONDS)
        exists = question[:-4] == b"\7gateway\4test\0"
        answers = int(exists and question[-4:-2] == b"\0\1")
        header = query[:2] + struct.pack("!5H", 0x8180 if exists else 0x8183, 1, answers, 0, 0)
        record = struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton("127.0.0.1")
        server.sendto(header + question + record * answers, self.client_address)


def start_resolver(directory: Path) -> None:
    server = socketserver.ThreadingUDPServer((HOST_ADDRESS, 53), Resolver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    config = directory / "resolv.conf"
    config.write_text(
        f"nameserver {HOST_ADDRESS}\nsearch a.test b.test c.test d.test\noptions ndots:5 timeout:2 attempts:1\n"
    )
    subprocess.run(["mount", "--bind", config, "/etc/resolv.conf"], check=True)
