"""An ext_authz server whose verdict the request's `x-verdict` header chooses."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc  # type: ignore[import-untyped]

from differential.envoy.topology import AUTHORIZER_PORT

PERMISSION_DENIED = 7


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def encode_field(number: int, value: int | str | bytes) -> bytes:
    if isinstance(value, int):
        return _varint(number << 3) + _varint(value)
    data = value.encode() if isinstance(value, str) else value
    return _varint(number << 3 | 2) + _varint(len(data)) + data


def _read_varint(data: bytes) -> tuple[int, bytes]:
    length = next(index for index, byte in enumerate(data) if byte < 0x80) + 1
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data[:length])), data[length:]


def _read_fields(data: bytes, *path: int) -> list[bytes]:
    """Returns the length-delimited fields at a path of field numbers. CheckRequest has no fixed-width fields."""
    found = []
    while data:
        tag, data = _read_varint(data)
        length, data = _read_varint(data)
        if tag & 7 == 2:
            value, data = data[:length], data[length:]
            if tag >> 3 == path[0]:
                found += _read_fields(value, *path[1:]) if path[1:] else [value]
    return found


def _read_text(data: bytes, *path: int) -> str:
    return b"".join(_read_fields(data, *path)).decode()


def _header(number: int, name: str, value: str, append: bool = False) -> bytes:
    option = encode_field(1, encode_field(1, name) + encode_field(2, value))
    return encode_field(number, option + (encode_field(2, encode_field(1, 1)) if append else b""))


def _check(request: bytes, context: Any) -> bytes:
    [http] = _read_fields(request, 1, 4, 2)
    headers = {_read_text(entry, 1): _read_text(entry, 2) for entry in _read_fields(http, 3)}
    verdict = headers.get("x-verdict")
    if verdict == "fail":
        context.abort(grpc.StatusCode.INTERNAL, "requested by x-verdict")
    if verdict == "deny":
        return encode_field(1, encode_field(1, PERMISSION_DENIED))
    if verdict == "challenge":
        denied = (
            encode_field(1, encode_field(1, 401)) + _header(2, "www-authenticate", "Basic") + encode_field(3, "log in")
        )
        return encode_field(1, encode_field(1, PERMISSION_DENIED)) + encode_field(2, denied)
    # Passes what it was asked on to the application, where it is compared.
    asked = [_read_text(request, 1, 1, 4), *(_read_text(http, number) for number in (2, 4, 5))]
    allowed = _header(2, "x-checked", " ".join(asked))
    if verdict == "edit":
        allowed += (
            _header(2, "x-user", "alice") + _header(2, "x-verdict", "seen", append=True) + encode_field(5, "user-agent")
        )
        allowed += (
            _header(6, "x-authorized", "yes")
            + encode_field(7, encode_field(1, "by") + encode_field(2, "authorizer"))
            + encode_field(8, "q")
        )
    return encode_field(1, b"") + encode_field(3, allowed)


def start_authorizer(port: int = AUTHORIZER_PORT) -> Any:
    methods = {"Check": grpc.unary_unary_rpc_method_handler(_check)}
    handler = grpc.method_handlers_generic_handler("envoy.service.auth.v3.Authorization", methods)
    server = grpc.server(ThreadPoolExecutor(2), handlers=[handler])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    return server
