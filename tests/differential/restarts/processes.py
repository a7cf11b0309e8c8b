"""Hot restarts that fail, overlap or have an unusual first process."""

import os
import shutil
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.checks import eventually, expect
from differential.mesh import SETUP_TIMEOUT_SECONDS, Daemon, Process, allocate_port, run_program, try_program
from differential.restarts.clients import Load
from differential.restarts.site import Site, edit_config, list_workers, wait_for_entry

NOBODY = 65534


def expect_failure(site: Site, daemon: Daemon, reason: str) -> None:
    done = site.try_hot_restart(daemon)
    assert done.returncode == 1 and reason in done.stderr, f"expected {reason!r}, got {done}"
    eventually("new processes", lambda: list_workers(daemon), [])


def check_failures(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    original, taken = server.config.read_text(), site.application.port
    ledger = f'upstream = [{{listen = "127.0.0.1:{allocate_port()}", service = "ledger.shop", port = 80}}]'
    with Load(entry.list_calls("pay")):
        for change, reason in {
            "colour = 1": "colour",
            f'upstream = [{{listen = "127.0.0.1:{taken}", service = "pay.shop", port = 80}}]': "cannot listen",
            f'{ledger}\nservice = [{{name = "bank", port = 80, app = "127.0.0.1:{taken}"}}]': "the registry refused",
        }.items():
            edit_config(server, change)
            expect_failure(site, server, reason)
            server.config.write_text(original)
        assert b"ledger" not in (site.directory / server.name / "view").read_bytes(), "a refused process saved its view"
        for program, reason in {"/bin/false": "exit status: 1", "/nonexistent": "cannot run"}.items():
            site.install(Path(program))
            expect_failure(site, server, reason)

        # Unlike the build directory, this one is open to all users.
        site.install(Path(shutil.copy(site.binary, site.directory / "next")))
        refused = try_program(site.isthmus, "hot-restart", server.pid, user=NOBODY)
        assert refused.returncode == 1 and "permission denied" in refused.stderr, refused
        expect("exit code for another program", try_program(site.binary, "hot-restart", os.getpid()).returncode, 3)

        with ThreadPoolExecutor() as pool:
            list(pool.map(site.hot_restart, [server] * 3))
        eventually("processes besides the first", lambda: len(list_workers(server)), 1)

    [worker] = list_workers(server)
    expect("binary", Path(f"/proc/{worker}/exe").resolve().name, "next")
    os.kill(worker, signal.SIGKILL)
    expect("exit code after a crash", server.process.wait(SETUP_TIMEOUT_SECONDS), 1)


def check_never_ready(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    eventually("state", site.list_states, ["ready"])
    server.config.write_text(server.config.read_text().replace(f":{site.application.port}", f":{allocate_port()}"))
    with Load(entry.list_calls("pay")):
        expect_failure(site, server, "waiting for the application's health checks")


def check_hung_registry(site: Site) -> None:
    """The old process still takes itself for connected."""
    server, (_, entry) = site.start_server(), site.add_client()
    with Load(entry.list_calls("pay")):
        site.regions["eu"].registry.process.send_signal(signal.SIGSTOP)
        site.hot_restart(server)


def check_hang(site: Site) -> None:
    server, (_, entry) = site.start_server(), site.add_client()
    script = site.directory / "hang"
    script.write_text("#!/bin/sh\nexec sleep 600\n")
    script.chmod(0o755)
    with Load(entry.list_calls("pay")):
        site.install(script)
        expect_failure(site, server, "not ready in 30s")
        site.install(site.binary)
        site.hot_restart(server)


def check_application(site: Site) -> None:
    """As in a container: the proxy has process ID 1, and runs the application."""
    server, (_, entry) = site.start_server(), site.add_client()
    record, order = site.directory / "application.log", site.directory / "exit"
    script = f"""trap 'echo terminated >> {record}; exit' TERM; echo started >> {record}
        until [ -e {order} ]; do sleep 0.1; done; exit 7"""
    for code, events in {0: ["started", "terminated"], 7: ["started"]}.items():
        server.process.stop()
        record.write_text("")
        container = ["unshare", "--pid", "--mount-proc", "--fork", "--kill-child"]
        command = [site.isthmus, "proxy", "--config", server.config, "--", "sh", "-c", script]
        server.process = Process(server.log, *container, *command)
        eventually("application", record.read_text, "started\n")
        [first] = list_workers(server)
        with Load(wait_for_entry(entry).list_calls("pay")):
            for target in ("proxy", 1):
                run_program("nsenter", "--target", first, "--pid", "--mount", site.binary, "hot-restart", target)

        if code:
            order.touch()
        else:
            os.kill(first, signal.SIGTERM)
        expect("exit code", server.process.wait(SETUP_TIMEOUT_SECONDS), code)
        expect("events of the application", record.read_text().split(), events)
        eventually("endpoints", site.list_states, [])


def check_application_with_pool(site: Site) -> None:
    """The application's idle connection through a replaced process does not delay its SIGTERM."""
    site.start_server()
    port = site.tunnel.port
    client, _ = site.add_client(f'upstream = [{{listen = "127.0.0.1:{port}", service = "pay.shop", port = 81}}]')
    client.process.stop()
    script = f"exec 3<>/dev/tcp/127.0.0.1/{port}; echo pool is open; exec sleep 600"
    client.process = Process(client.log, site.isthmus, "proxy", "--config", client.config, "--", "bash", "-c", script)
    eventually("the application has connected", lambda: "pool is open\n" in client.log.read_text())

    site.hot_restart(client)
    client.process.terminate()
    expect("exit code", client.process.wait(SETUP_TIMEOUT_SECONDS), 0)


def is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def check_kill(site: Site) -> None:
    server = site.start_server()
    site.hot_restart(server)
    site.kill(server)
    eventually("a process outlives the first", lambda: is_open(server.inbound), False)
