"""Sends one request through a proxy."""

import asyncio
import contextlib
import ssl
import time

import h11

from differential.envoy.application import read_message
from differential.envoy.scenario import Outcome, Request

# Only ends a case that is stuck, which is then a difference.
STUCK_SECONDS = 30.0


def _client_hello(request: Request, case: str) -> bytes:
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.set_alpn_protocols([f"case={case};"])
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=request.host).do_handshake()
    return outgoing.read()


async def send_request(port: int, request: Request, case: str) -> Outcome:
    """Uses a new connection. `case` names the application's record of the request."""
    headers = [("host", request.authority), ("x-case", case), *request.headers]
    if request.method in ("POST", "PUT", "PATCH"):
        headers.append(("content-length", str(len(request.body))))
    connection = h11.Connection(h11.CLIENT)
    data = connection.send(h11.Request(method=request.method, target=request.target, headers=headers))
    data += connection.send(h11.Data(request.body)) + connection.send(h11.EndOfMessage())
    start = time.monotonic()
    try:
        async with asyncio.timeout(STUCK_SECONDS):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(_client_hello(request, case) if request.mode == "tls" else data)
                message = await read_message(connection, reader)
    except TimeoutError:
        return Outcome(summary="no response")
    except ConnectionResetError:
        return Outcome()
    if message and isinstance(head := message[0], h11.Response):
        return Outcome(head.status_code, message[1], message[2], time.monotonic() - start)
    return Outcome()
