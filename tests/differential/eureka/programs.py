"""Unmodified clients of Eureka. Each runs the application `orders`, with `/services` and `/call/NAME`."""

import json
import os
import shutil
import sys
from pathlib import Path

from differential.consul_api.lab import Lab, Workload, curl, eventually, expect
from differential.eureka.api import ROOT, register, send, start_from_guide, wait_for
from differential.mesh import HOST_ADDRESS, SetupError, allocate_port, fetch_page, run_program, wait_until

CLIENTS = Path(__file__).parent / "clients"


def exercise_client(lab: Lab, orders: Workload, port: int) -> None:
    for region in ("eu", "us"):
        serves = ",".join(f"{name}.{lab.namespace}" for name in ("pay", "old-app", "new-app"))
        lab.mesh.cli(region, "accounts", "set", f"{lab.namespace}/pay", "--serves", serves)
    near, far = lab.start("pay-near"), lab.start("pay-far", region="us")
    wait_until("the client has registered", lambda: orders.get("agent/services"))
    [through_mesh] = wait_for(near, "orders", "UP")

    # At first, only the peer has the service.
    register(far, "PAY", metadata={"note": "<a> & é", "not/xml": "b"})
    lab.mesh.export("us", f"pay.{lab.namespace}")
    eventually(lambda: fetch_page(port, "/services")[1], "orders pay")
    eventually(lambda: fetch_page(port, "/call/pay"), (200, "pay-far"))
    expect("/sa/orders" in far.app.last_headers["/"]["x-forwarded-client-cert"], True)
    register(near, "PAY")
    eventually(lambda: fetch_page(through_mesh, "/call/pay"), (200, "pay-near"))

    # One service replaces another, which leaves Eureka's hash as it was.
    for name in ("old_app", "new_app"):
        register(near, name)
        eventually(lambda: fetch_page(port, "/services")[1], f"{name.replace('_', '-')} {name} orders pay")
        expect(send(near, "DELETE", f"apps/{name}/one")[0], 200)

    # polarismesh/polaris#669: a heartbeat for a lost instance must make the client register again.
    [service_id] = orders.get("agent/services")
    orders.put(f"service/deregister/{service_id}")
    eventually(lambda: list(orders.get("agent/services")), [service_id])

    lab.mesh.kill(near.proxy)
    expect({fetch_page(port, "/call/pay") for _ in range(20)}, {(200, "pay-far")})


def check_python(lab: Lab) -> None:
    orders, port = lab.start("orders"), allocate_port()
    command = [sys.executable, str(CLIENTS / "python_client.py"), str(orders.port), str(port)]
    # The library would otherwise load all public roots for each request.
    with lab.background(*command, SSL_CERT_FILE="", SSL_CERT_DIR=str(lab.mesh.directory)):
        exercise_client(lab, orders, port)


def check_javascript(lab: Lab) -> None:
    library = Path(os.environ.get("NODE_PATH") or ROOT / "target/tools/lib/node_modules", "eureka-js-client")
    if not library.exists():
        raise SetupError(f"{library} not found; see tests/differential/README.md")
    orders, port = lab.start("orders"), allocate_port()
    with lab.background("node", str(CLIENTS / "client.mjs"), str(library), str(orders.port), str(port)):
        exercise_client(lab, orders, port)


def check_spring(lab: Lab) -> None:
    project, hosts = lab.mesh.directory / "spring", lab.mesh.directory / "hosts"
    shutil.copytree(CLIENTS / "spring", project)
    # Spring looks up the name of the first address that is not loopback.
    hosts.write_text(f"127.0.0.1 localhost\n{HOST_ADDRESS} {os.uname().nodename}\n")
    run_program("mount", "--bind", hosts, "/etc/hosts")
    run_program("mvn", "--offline", "--quiet", "package", cwd=project)
    orders, port = start_from_guide(lab, "orders"), allocate_port()
    options = [
        "--spring.application.name=orders",
        f"--server.port={port}",
        "--management.endpoints.web.exposure.include=health,serviceregistry",
        "--management.endpoint.health.show-components=always",
        # These only shorten the check.
        "--eureka.client.registry-fetch-interval-seconds=2",
        "--eureka.instance.lease-renewal-interval-in-seconds=2",
    ]
    with lab.background("java", "-XX:TieredStopAtLevel=1", "-jar", f"{project}/target/client.jar", *options):
        exercise_client(lab, orders, port)
        health = json.loads(curl(f"127.0.0.1:{port}/actuator/health"))
        eureka = health["components"]["discoveryComposite"]["components"]["eureka"]
        expect((health["status"], eureka["status"]), ("UP", "UNKNOWN"))
        actuator = f"127.0.0.1:{port}/actuator/serviceregistry"
        for value, status in [("OUT_OF_SERVICE", "OUT_OF_SERVICE"), ("CANCEL_OVERRIDE", "UP")]:
            curl("--fail", actuator, "--json", json.dumps({"status": value}))
            wait_for(orders, "orders", status)
            expect(json.loads(curl(actuator))["status"], status)
    wait_for(orders, "orders")
    lab.mesh.kill(orders.proxy)
