"""Usage: client.py dns|http|tcp|udp HOST PORT COUNT. Prints each response, or each address of HOST, on a line.

The requests are sent at once, each on its own connection, because kube-proxy balances connections. With COUNT 0, it
prints "started", sends one request after the other until its input is closed, and then prints for each pod when the
last request that reached it began, the number of requests, and the last response.
"""

import select
import socket
import sys
import threading
import time

# Long enough that a busy machine does not look like a failure.
TIMEOUT_SECONDS = 5
PAUSE_SECONDS = 0.01


def resolve(host: str) -> list[str]:
    return [str(entry[4][0]) for entry in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]


def send_request(protocol: str, host: str, address: str, port: int, path: str) -> str:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM) as connection:
        connection.settimeout(TIMEOUT_SECONDS)
        connection.connect((address, port))
        authority = host if port == 80 else f"{host}:{port}"
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {authority}\r\n\r\n".encode())
        if protocol != "http":
            return connection.recv(100).decode() or "failed: closed"
        response = connection.makefile("rb")
        status, length = response.readline().decode().strip(), 0
        while line := response.readline().strip().lower():
            if line.startswith(b"content-length:"):
                length = int(line.partition(b":")[2])
        body = " ".join(response.read(length).decode().split())
        return body if " 200" in status else f"failed: {status or 'closed'} {body}"


def try_request(protocol: str, host: str, address: str, port: int, path: str) -> str:
    try:
        return send_request(protocol, host, address, port, path)
    except OSError as error:
        return f"failed: {error}"


def send_until_closed(host: str, address: str, port: int) -> None:
    last: dict[str, tuple[float, int, str]] = {}
    while not select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]:
        is_first, began = not last, time.monotonic()
        response = try_request("http", host, address, port, "/")
        pod = response.split()[0]
        last[pod] = (began, last[pod][1] + 1 if pod in last else 1, response)
        if is_first:
            print("started", flush=True)
    for pod, result in last.items():
        print(pod, *result)


def send_together(protocol: str, host: str, addresses: list[str], port: int, count: int) -> None:
    responses: list[str] = []

    def send(address: str) -> None:
        responses.append(try_request(protocol, host, address, port, "/hold"))

    threads = [threading.Thread(target=send, args=(addresses[n % len(addresses)],)) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print("\n".join(responses))


def main() -> None:
    protocol, host, port, count = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    try:
        addresses = resolve(host)
    except OSError as error:
        print(f"failed: {error}")
        return
    # The cluster has only IPv4. A lookup shows any other address, and requests avoid it.
    usable = [address for address in addresses if ":" not in address] or addresses
    if protocol == "dns":
        print("\n".join(addresses))
    elif count:
        send_together(protocol, host, usable, port, count)
    else:
        send_until_closed(host, usable[0], port)


if __name__ == "__main__":
    main()
