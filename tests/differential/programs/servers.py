"""The servers, each with the flags that `isthmus run` needs for it."""

import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random

from differential.mesh import SetupError, run_program

NGINX_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    %s
}
"""
NGINX_SERVER = """server {
        listen 127.0.0.1:8081;
        listen 127.0.0.1:8082 http2;
        listen 127.0.0.1:8443 ssl http2;
        ssl_certificate certificate.pem;
        ssl_certificate_key key.pem;
        root files;
        gzip on;
        gzip_types text/plain;
        absolute_redirect off;
        client_max_body_size 1k;
        location = /healthz { return 204; }
    }"""


@dataclass(frozen=True)
class Server:
    """`prepare` fills the working directory and returns the command. `ports` maps service ports to its own."""

    flags: str
    ports: dict[int, int]
    prepare: Callable[[Path], list[str]]


def prepare_python(kind: str, port: int) -> Callable[[Path], list[str]]:
    return lambda _: [sys.executable, "-m", "differential.servers", kind, str(port)]


def prepare_nginx(directory: Path) -> list[str]:
    (directory / "files/directory").mkdir(parents=True)
    (directory / "files/text.txt").write_text("a line of text\n" * 200)
    (directory / "files/large").write_bytes(Random(0).randbytes(3_000_000))
    (directory / "nginx.conf").write_text(NGINX_CONFIG % NGINX_SERVER)
    options = "-x509 -newkey ed25519 -nodes -subj /CN=nginx -keyout key.pem -out certificate.pem"
    run_program("openssl", "req", *options.split(), cwd=directory)
    return ["nginx", "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]


def prepare_postgres(directory: Path) -> list[str]:
    """Debian keeps the server out of PATH, and PostgreSQL refuses to run as root."""
    server = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    if not server:
        raise SetupError("executable not found: postgres")
    shutil.chown(directory, "nobody")
    as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    options = "-D data -U postgres -A trust --no-sync --no-locale"
    run_program(*as_nobody, str(server.with_name("initdb")), *options.split(), cwd=directory)
    return [*as_nobody, str(server), "-D", "data", "-k", "", "-h", "127.0.0.1", "-F"]


SERVERS = {
    "web": Server("--port 8080 --health /healthz --capacity 10000", {80: 8080}, prepare_python("http", 8080)),
    "chat": Server("--port 8090:8090", {8090: 8090}, prepare_python("websocket", 8090)),
    "grpc": Server("--port 9090:50051/grpc", {9090: 50051}, prepare_python("grpc", 50051)),
    "nginx": Server(
        "--port 8081 --port 8082/http2 --port 443:8443/tcp --health /healthz",
        {80: 8081, 8082: 8082, 443: 8443},
        prepare_nginx,
    ),
    "db": Server("--port 5432/tcp", {5432: 5432}, prepare_postgres),
    "redis": Server("--port 6379/tcp", {6379: 6379}, lambda _: ["redis-server", "--bind", "127.0.0.1", "--save", ""]),
    "kube": Server(
        "--port 8001 --port 443:6443/tcp --health /readyz",
        {80: 8001, 443: 6443},
        lambda _: [sys.executable, "-m", "differential.programs.kubernetes"],
    ),
}
