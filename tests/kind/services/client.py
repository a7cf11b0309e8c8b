"""Makes the calls given as PROTOCOL,HOST,PORT,COUNT, and prints a line for each with the pods that responded.

The protocol is http, tcp, udp, or dns, which prints the host's addresses. Each request uses a new connection and the
host's next address. A request that fails is printed as "failed", and the line ends with # and the last cause.
"""

import socket
import sys
import threading

TIMEOUT_SECONDS = 2
# More would only add timeouts.
FAILURES_MAX = 3


def send_request(protocol: str, host: str, port: int, address: str) -> str:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM) as connection:
        connection.settimeout(TIMEOUT_SECONDS)
        connection.connect((address, port))
        authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        request = f"GET / HTTP/1.1\r\nhost: {authority}\r\n\r\n" if protocol == "http" else "\n"
        connection.sendall(request.encode())
        with connection.makefile("rb") as reader:
            if protocol == "http":
                status = reader.readline()
                if b" 200 " not in status:
                    raise OSError(f"status line {status!r}")
                while reader.readline().strip():
                    pass
            if name := reader.readline().strip():
                return name.decode()
            raise OSError("closed without a response")


def make_call(call: str, line: list[str]) -> None:
    protocol, host, port, count = call.split(",")
    reached: set[str] = set()
    errors: list[OSError] = []
    try:
        # As bytes, the name needs no IDNA codec.
        found = socket.getaddrinfo(host.encode(), None, type=socket.SOCK_STREAM)
    except OSError as error:
        errors.append(error)
        found = []
    addresses = sorted({str(entry[4][0]) for entry in found})
    if protocol == "dns":
        reached.update(addresses)
    elif addresses:
        for index in range(int(count)):
            try:
                reached.add(send_request(protocol, host, int(port), addresses[index % len(addresses)]))
            except OSError as error:
                errors.append(error)
                if len(errors) == FAILURES_MAX:
                    break
    line.extend(sorted(reached))
    if errors:
        line.append(f"failed # {errors[-1]}")


def main() -> None:
    calls: list[tuple[str, list[str]]] = [(call, []) for call in sys.argv[1:]]
    threads = [threading.Thread(target=make_call, args=call) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for _, line in calls:
        print(*line)


main()
