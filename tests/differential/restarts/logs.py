"""A daemon whose log cannot be written keeps serving, and keeps following the registry."""

import contextlib
import os
from pathlib import Path

from differential.checks import eventually
from differential.edge.objects import build_object
from differential.mesh import Process, fetch_page
from differential.restarts.site import Site, wait_for_entry


def expect_service_with_log(site: Site, log: Path) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    server.process.stop()
    server.process = Process(server.log, "sh", "-c", f"exec {site.isthmus} proxy --config {server.config} 2>{log}")
    wait_for_entry(entry)
    server.process.wait_for_page(server.admin)
    site.hot_restart(server)

    site.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "closed", {})])
    eventually("status", lambda: fetch_page(entry.port, f"{entry.origin}/")[0], 403)


def check_full_disk(site: Site) -> None:
    expect_service_with_log(site, Path("/dev/full"))


def check_stalled_reader(site: Site) -> None:
    os.mkfifo(log := site.directory / "pipe")
    pipe = os.open(log, os.O_RDWR | os.O_NONBLOCK)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(pipe, bytes(4096))
    expect_service_with_log(site, log)
    os.close(pipe)
