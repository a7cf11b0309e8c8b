"""The Spring application's counterpart with py-eureka-client. Arguments: Eureka's port and its own."""

import signal
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from py_eureka_client import eureka_client  # type: ignore[import-untyped]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/services":
            text = " ".join(sorted(it.name.lower() for it in eureka_client.get_client().applications.applications))
        else:
            text = eureka_client.do_service(self.path.removeprefix("/call/"), timeout=60)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    server = HTTPServer(("127.0.0.1", int(sys.argv[2])), Handler)
    eureka_client.init(
        eureka_server=f"http://127.0.0.1:{sys.argv[1]}/eureka/",
        app_name="orders",
        instance_host="localhost",
        instance_ip="127.0.0.1",
        instance_port=server.server_port,
        renewal_interval_in_secs=1,
    )
    # The library cancels its lease on exit.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    server.serve_forever()
