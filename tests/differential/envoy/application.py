"""The application behind every endpoint of both meshes, and the issuers' key server.

A request's headers control the response:

* `x-case` names the record that the request is added to;
* `x-script` lists the responses to successive attempts: a status, `grpc-<code>`, or `close`;
* `x-faulty: <workload>=<status>` makes one workload fail;
* `x-hold` delays the response until the record is released.

The service `stalled` never responds and records nothing, because a timeout may expire before a request arrives.
"""

import asyncio
import contextlib
import functools
import json
from collections import defaultdict
from dataclasses import dataclass, field

import h11

from differential.envoy.scenario import Delivery, Headers
from differential.envoy.tokens import ISSUERS, key_set
from differential.envoy.topology import ENDPOINTS, KEYS_PORT, Endpoint


@dataclass
class Record:
    deliveries: list[Delivery] = field(default_factory=list)
    mirrored: list[Delivery] = field(default_factory=list)
    released: asyncio.Event = field(default_factory=asyncio.Event)


async def read_message(
    connection: h11.Connection, reader: asyncio.StreamReader
) -> tuple[h11.Request | h11.Response, Headers, bytes] | None:
    """Returns the head, headers and body of the next message, or None if the connection closes first."""
    head, body = None, b""
    with contextlib.suppress(ConnectionError, h11.RemoteProtocolError):
        while not isinstance(event := connection.next_event(), h11.ConnectionClosed):
            if event is h11.NEED_DATA:
                connection.receive_data(await reader.read(65536))
            elif isinstance(event, h11.Request | h11.Response):
                head = event
            elif isinstance(event, h11.Data):
                body += event.data
            elif isinstance(event, h11.EndOfMessage) and head:
                return head, [(name.decode(), value.decode("latin-1")) for name, value in head.headers], body
    return None


def _key_document(target: str) -> bytes:
    issuer = int(target.split("/")[1])
    discovery = {"issuer": ISSUERS[issuer], "jwks_uri": f"http://127.0.0.1:{KEYS_PORT}/{issuer}/keys"}
    return json.dumps(key_set(issuer) if target.endswith("/keys") else discovery).encode()


class Application:
    def __init__(self) -> None:
        self.records: defaultdict[str, Record] = defaultdict(Record)
        self._servers: list[asyncio.Server] = []

    async def start(self) -> None:
        for port, endpoint in [(KEYS_PORT, None), *((endpoint.app_port, endpoint) for endpoint in ENDPOINTS)]:
            self._servers.append(
                await asyncio.start_server(functools.partial(self._serve, endpoint), "127.0.0.1", port)
            )

    async def _serve(
        self, endpoint: Endpoint | None, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.CancelledError):
            first = await reader.read(65536)
            if endpoint and first.startswith(b"\x16"):
                # A ClientHello carries its record's name as the only ALPN protocol. No handshake is needed.
                name = first.partition(b"case=")[2].partition(b";")[0].decode()
                self.records[name].deliveries.append(Delivery(endpoint, "", "", [], b""))
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                await reader.read()
                return
            connection = h11.Connection(h11.SERVER)
            connection.receive_data(first)
            while (message := await read_message(connection, reader)) and isinstance(head := message[0], h11.Request):
                if endpoint is None:
                    status, headers, body = (
                        200,
                        [("content-type", "application/json")],
                        _key_document(head.target.decode()),
                    )
                elif endpoint.service == "stalled":
                    await reader.read()
                    return
                else:
                    delivery = Delivery(endpoint, head.method.decode(), head.target.decode("latin-1"), *message[1:])
                    (status, headers), body = await self._respond(delivery), b"from the application"
                if not status:
                    return
                headers.append(("content-length", str(len(body))))
                data = connection.send(h11.Response(status_code=status, headers=headers))
                data += connection.send(h11.Data(b"" if head.method == b"HEAD" else body))
                writer.write(data + connection.send(h11.EndOfMessage()))
                if connection.our_state is not h11.DONE:
                    return
                connection.start_next_cycle()

    async def _respond(self, delivery: Delivery) -> tuple[int, Headers]:
        """Records the request. Returns the response's status and headers, or the status 0 to close the connection."""
        controls = dict(delivery.headers)
        record = self.records[controls.get("x-case", "")]
        headers = [("x-app", "app"), ("x-twice", "1"), ("x-twice", "2")]
        if delivery.endpoint.service == "shadow":
            record.mirrored.append(delivery)
            return 200, headers
        script = controls.get("x-script", "").split(",")[len(record.deliveries) :]
        record.deliveries.append(delivery)
        if "x-hold" in controls:
            await record.released.wait()
        faulty, _, status = controls.get("x-faulty", "").partition("=")
        step = status if faulty == delivery.endpoint.workload.name else "".join(script[:1]) or "200"
        if step.startswith("grpc-"):
            return 200, [*headers, ("content-type", "application/grpc"), ("grpc-status", step.removeprefix("grpc-"))]
        return 0 if step == "close" else int(step), headers
