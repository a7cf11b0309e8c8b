"""An OTLP collector that decodes with OpenTelemetry's own protobuf package."""

import contextlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc  # type: ignore[import-untyped]
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2, logs_service_pb2_grpc
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from differential.mesh import SetupError, allocate_port, wait_until
from differential.servers import BackgroundServer, HttpHandler

Json = dict[str, Any]


def read_attributes(message: Any) -> Json:
    return {it.key: getattr(it.value, it.value.WhichOneof("value")) for it in message.attributes}


class Collector:
    """Keeps each log record and span as a flat dictionary, with its sender as `by`."""

    def __init__(self) -> None:
        self.port = allocate_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.items: list[Json] = []
        self.credentials: list[str | None] = []
        self.responsive = threading.Event()
        self.responsive.set()

    def start_grpc(self) -> None:
        self.grpc = grpc.server(ThreadPoolExecutor(2))
        logs_service_pb2_grpc.add_LogsServiceServicer_to_server(self, self.grpc)  # type: ignore[no-untyped-call]
        self.grpc.add_insecure_port(f"127.0.0.1:{self.port}")
        self.grpc.start()

    def start_http(self) -> None:
        collector = self

        class Handler(HttpHandler):
            def do_POST(self) -> None:
                body = self.read_body()
                collector.credentials.append(self.headers["authorization"])
                collector.responsive.wait()
                if self.path == "/v1/logs":
                    collector.Export(logs_service_pb2.ExportLogsServiceRequest.FromString(body))
                else:
                    collector.add_spans(ExportTraceServiceRequest.FromString(body))
                with contextlib.suppress(ConnectionError):
                    self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

        self.http = BackgroundServer(Handler, port=self.port)

    def stop_http(self) -> None:
        self.http.shutdown()
        self.http.server_close()

    def Export(self, request: Any, _: object = None) -> object:
        (batch,) = request.resource_logs
        by = read_attributes(batch.resource)["service.instance.id"]
        for it in batch.scope_logs[0].log_records:
            fields = {"by": by, "trace": it.trace_id.hex(), "severity": it.severity_text, "ns": it.time_unix_nano}
            self.items.append(json.loads(it.body.string_value) | fields)
        return logs_service_pb2.ExportLogsServiceResponse()

    def add_spans(self, request: Any) -> None:
        (batch,) = request.resource_spans
        by = read_attributes(batch.resource)["service.instance.id"]
        for it in batch.scope_spans[0].spans:
            seconds, is_error = (it.end_time_unix_nano - it.start_time_unix_nano) / 1e9, it.status.code == 2
            fields = {"by": by, "trace": it.trace_id.hex(), "is_error": is_error, "seconds": seconds}
            self.items.append(read_attributes(it) | fields)

    def find(self, **fields: object) -> list[Json]:
        return [it for it in self.items if fields.items() <= it.items()]

    def wait_for(self, **fields: object) -> Json:
        try:
            wait_until("it arrives", lambda: self.find(**fields))
        except SetupError:
            raise AssertionError(f"no {fields} among {self.find(by=fields.get('by'))[-8:]}") from None
        return self.find(**fields)[0]
