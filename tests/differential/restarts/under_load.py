"""Upgrades and stops each daemon while clients call through it."""

import signal
import socket
import time
from collections.abc import Callable, Mapping
from functools import partial

from differential.checks import eventually, expect
from differential.edge.lab import HAPROXY_DEFAULTS
from differential.mesh import SETUP_TIMEOUT_SECONDS, Daemon, Proxy, allocate_port, fetch_page, wait_until
from differential.restarts.clients import Call, Entry, Load, OpenStream, query_dns
from differential.restarts.site import Site, list_workers, wait_for_entry


def list_calls(daemon: Daemon, entry: Entry) -> dict[str, Call]:
    calls = entry.list_calls(daemon.name)
    if isinstance(daemon, Proxy):
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            calls[f"DNS, {kind.name}"] = partial(query_dns, daemon.dns, kind)
    return calls


def expect_readiness(daemon: Daemon) -> None:
    expect("/ready", fetch_page(daemon.admin, "/ready"), (200, "ready\n"))


def repeat_upgrade(
    name: str, entry: Entry, calls: Mapping[str, Call], upgrade: Callable[[], object], count: int
) -> None:
    """Each process is left with an open stream and an idle connection."""
    streams, idle = [], entry.connect()
    with Load(calls) as load:
        for _ in range(count):
            streams.append(OpenStream(entry))
            entry.post(idle)
            upgrade()
            load.advance()
            entry.post(idle)
        for stream in streams:
            stream.finish()
    idle.close()
    print(f"       {name}: {count} upgrades, {sum(load.sent.values())} calls, {load.failures.total()} failed")


def check_upgrades(site: Site, count: int) -> None:
    daemons = site.start_all()
    endpoints = site.query("eu", "endpoints", "pay.shop")["endpoints"]
    for name, (daemon, entry) in daemons.items():
        calls = list_calls(daemon, entry) | {"admin": partial(expect_readiness, daemon)}
        if name in ("gateway", "server's proxy"):
            calls["TCP"] = site.tunnel.post_once
        repeat_upgrade(name, entry, calls, partial(site.hot_restart, daemon), count)

    expect("endpoints", site.query("eu", "endpoints", "pay.shop")["endpoints"], endpoints)
    # A gateway's tunnels last until their clients replace them.
    emptied = [daemon for name, (daemon, _) in daemons.items() if "gateway" not in name]
    eventually("processes besides the first", lambda: [len(list_workers(it)) for it in emptied], [1, 1, 1])
    site.check_alive()


def check_haproxy(site: Site, count: int) -> None:
    """The same clients and steps. Without the option, HAProxy closes idle connections at once."""
    port = allocate_port()
    config = f"""{HAPROXY_DEFAULTS}listen pay
        bind 127.0.0.1:{port}
        option idle-close-on-response
        server application 127.0.0.1:{site.application.port}\n"""
    haproxy = site.start_program("haproxy.cfg", port, config, "haproxy", "-W", "-db", "-f")
    entry = wait_for_entry(Entry(port))

    def reload() -> None:
        before = haproxy.log.read_text().count("Loading success")
        haproxy.process.send_signal(signal.SIGUSR2)
        wait_until("HAProxy has reloaded", lambda: haproxy.log.read_text().count("Loading success") > before)

    repeat_upgrade("HAProxy", entry, entry.list_calls("HAProxy"), reload, count)


def stop_with_stream(site: Site, daemon: Daemon, entry: Entry, stream: OpenStream) -> None:
    with Load(list_calls(daemon, entry)) as load:
        daemon.process.terminate()
        eventually("/ready", lambda: fetch_page(daemon.admin, "/ready")[0], 503)
        load.advance(100)
    stream.finish()
    if daemon is site.regions["eu"].gateway:
        site.kill(next(it for it in site.daemons if it.name == "us-web"))
    expect(f"exit code of {daemon.name}", daemon.process.wait(SETUP_TIMEOUT_SECONDS), 0)


def check_stops(site: Site) -> None:
    """New clients are served for as long as a stream delays the exit."""
    for name, (daemon, entry) in site.start_all().items():
        stop_with_stream(site, daemon, entry, OpenStream(entry))
        if name == "client's proxy":
            site.restart(daemon)
            wait_for_entry(entry)


def check_stop_after_upgrades(site: Site) -> None:
    """The stream that delays the exit belongs to a replaced process."""
    server, (_, entry) = site.start_server(), site.add_client()
    site.hot_restart(server)
    stream = OpenStream(entry)
    site.hot_restart(server)
    stop_with_stream(site, server, entry, stream)
    eventually("endpoints", site.list_states, [])


def check_late_request(site: Site) -> None:
    """A request that arrives during a stop gets the rest of the deadline."""
    site.start_server()
    client, entry = site.add_client()
    first = OpenStream(entry)
    client.process.terminate()
    eventually("/ready", lambda: fetch_page(client.admin, "/ready")[0], 503)
    second = OpenStream(entry)
    first.finish()

    time.sleep(4)
    entry.post_once()
    second.finish()
    expect("exit code", client.process.wait(SETUP_TIMEOUT_SECONDS), 0)
