"""What a hot restart changes, and what it keeps."""

import http.client
import json
import select
import signal
import socket
from functools import partial

from differential.checks import eventually, expect
from differential.mesh import Daemon, allocate_port, fetch_page, run_program
from differential.restarts.clients import Entry, Load, OpenStream
from differential.restarts.processes import is_open
from differential.restarts.site import Site, edit_config


def check_reconfiguration(site: Site) -> None:
    server, (client, entry) = site.start_server(), site.add_client()
    original, added = client.config.read_text(), Entry(allocate_port())
    with Load(entry.list_calls("pay")):
        edit_config(server, 'workload.labels.version = "v2"')
        site.hot_restart(server)
        expect("labels", site.query("eu", "endpoints", "pay.shop")["endpoints"][0]["labels"], {"version": "v2"})

        edit_config(server, "workload.weight = 7")
        server.process.send_signal(signal.SIGHUP)
        eventually("weight", lambda: site.query("eu", "endpoints", "pay.shop")["endpoints"][0]["weight"], 7)

        site.kill(site.regions["eu"].registry)
        edit_config(client, f'upstream = [{{listen = "127.0.0.1:{added.port}", service = "pay.shop", port = 80}}]')
        for daemon in (client, server, site.regions["eu"].gateway):
            site.hot_restart(daemon)
        stream = OpenStream(added)

        client.config.write_text(original)
        site.hot_restart(client)
        eventually("the removed port is open", lambda: is_open(added.port), False)
        stream.finish()


def put(connection: http.client.HTTPConnection, path: str, body: object = None) -> None:
    connection.request("PUT", f"/v1/agent/{path}", json.dumps(body))
    with connection.getresponse() as response:
        expect(path, (response.status, response.read()), (200, b""))


def greet_workload_api(path: str) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        expect("type of the first frame", client.recv(9)[3], 4)


def check_local_apis(site: Site) -> None:
    api, path = Entry(allocate_port()), str(site.directory / "spiffe")
    site.start_server()
    client, _ = site.add_client(f'consul.listen = "127.0.0.1:{api.port}"\nspiffe.socket = "{path}"')
    idle, check = api.connect(), {"TTL": "10m", "Status": "passing"}
    put(idle, "service/register", {"Name": "web", "Port": site.application.port, "Check": check})
    [instance] = json.loads(fetch_page(api.port, "/v1/health/service/pay")[1])

    calls = Entry(instance["Service"]["Port"]).list_calls("loopback port")
    calls["TTL"] = partial(put, api.connect(), "check/pass/service:web")
    calls["Workload API"] = partial(greet_workload_api, path)
    with Load(calls):
        site.hot_restart(client)
        site.hot_restart(client)
    expect("state", site.list_states("web.shop"), ["ready"])

    # This connection still leads to the first process.
    put(idle, "service/deregister/web")
    expect("services", json.loads(fetch_page(api.port, "/v1/agent/services")[1]), {})


def check_maintenance(site: Site) -> None:
    site.start_server()
    ingress, _ = site.add_ingress()
    health, registry = partial(fetch_page, ingress.admin, "/healthz"), site.regions["eu"].registry
    marker = site.directory / ingress.name / "maintenance"
    marker.with_suffix(".new").mkdir()
    site.cli("eu", "endpoints", "maintenance", ingress.name)
    eventually("/healthz", health, (503, "maintenance\n"))
    eventually("the first save fails", lambda: "maintenance state could not be saved" in ingress.log.read_text())
    marker.with_suffix(".new").rmdir()
    eventually("the save is repeated", marker.exists)

    site.hot_restart(ingress)
    expect("/healthz after a hot restart", health(), (503, "maintenance\n"))

    registry.process.stop()
    site.restart(ingress)
    ingress.process.wait_for_page(ingress.admin)
    expect("/healthz after a restart without the registry", health(), (503, "maintenance\n"))

    site.restart(registry)
    registry.process.wait_for_page(registry.admin)
    site.cli("eu", "endpoints", "maintenance", ingress.name, "--end")
    eventually("/healthz", health, (200, "ok\n"))


def check_drain(site: Site) -> None:
    def drain(daemon: Daemon, *options: str) -> None:
        run_program(site.binary, "drain", "--admin", f"127.0.0.1:{daemon.admin}", *options)

    server, (ingress, _) = site.start_server(), site.add_ingress()
    for daemon, page, state in [(ingress, "/healthz", "ready"), (server, "/ready", "draining")]:
        drain(daemon)
        site.hot_restart(daemon)
        expect(f"{page} and state", (fetch_page(daemon.admin, page)[0], site.list_states()), (503, [state]))
        drain(daemon, "--end")
        expect(page, fetch_page(daemon.admin, page)[0], 200)
        eventually("state", site.list_states, ["ready"])


def check_moved_registry(site: Site) -> None:
    """A replaced process follows the registry to an address that only the new configuration has."""
    server, registry = site.start_server(), site.regions["eu"].registry
    site.add_client(f'upstream = [{{listen = "127.0.0.1:{site.tunnel.port}", service = "pay.shop", port = 81}}]')
    session = site.tunnel.connect()
    site.tunnel.post(session)

    address = f"127.0.0.1:{allocate_port()}"
    edit_config(registry, f'listen.api = "{address}"')
    site.restart(registry)
    registry.process.wait_for_page(registry.admin)
    edit_config(server, f'registry = ["{address}"]')
    site.hot_restart(server)

    site.cli("eu", "--registry", address, "revoke", "account", "shop/web")
    eventually("the session is closed", lambda: any(select.select([session.sock], [], [], 0)))
