"""Unmodified clients of Consul."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

from consul import Check, Consul  # type: ignore[import-untyped]

from differential.consul_api.lab import Lab, curl, eventually, expect
from differential.mesh import HOST_ADDRESS, allocate_port, fetch_page, run_program, wait_until

CLIENTS = Path(__file__).parent / "clients"


def check_python(lab: Lab) -> None:
    pay = lab.start("pay")
    client: Any = Consul(port=pay.port)
    service = client.agent.service
    expect(service.register("pay", "pay:1", port=pay.app.port, tags=["a=b"], check=Check.ttl("10m")), True)
    index, entries = client.health.service("pay", passing=True, tag="a=b")
    expect(entries, [])
    expect(client.agent.check.ttl_pass("service:pay:1"), True)
    index, [entry] = client.health.service("pay", passing=True, tag="a=b", index=index)
    expect(curl("{Address}:{Port}".format(**entry["Service"])), "pay")
    expect(client.agent.check.register("disk", Check.ttl("10m"), service_id="pay:1"), True)
    pay.wait_for("pay", "critical")
    expect(client.agent.check.deregister("disk"), True)
    expect(service.maintenance("pay:1", True), True)
    eventually(lambda: client.health.checks("pay")[1][0]["CheckID"], "_service_maintenance:pay:1")
    expect(service.deregister("pay:1"), True)
    eventually(lambda: client.catalog.services()[1], {})


def check_go(lab: Lab) -> None:
    go = lab.start("go")
    environment = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{go.port}", "GOPROXY": "off"}
    expect(curl(run_program("go", "run", ".", str(go.app.port), cwd=CLIENTS / "go", env=environment).strip()), "go")


def check_prometheus(lab: Lab) -> None:
    scraper, port = lab.start("scraper", "addresses = 'instance'"), allocate_port()
    discovery = {"server": f"127.0.0.1:{scraper.port}", "tags": ["metrics"], "refresh_interval": "1s"}
    job = {"job_name": "consul", "scrape_interval": "1s", "consul_sd_configs": [discovery]}
    (lab.mesh.directory / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))

    def list_targets() -> dict[str, str]:
        status, text = fetch_page(port, "/api/v1/targets")
        targets = json.loads(text)["data"]["activeTargets"] if status == 200 else []
        return {target["labels"]["instance"]: target["health"] for target in targets}

    with lab.background("prometheus", f"--web.listen-address=127.0.0.1:{port}"):
        replicas = [lab.start(f"pay-{at}") for at in range(2)]
        for replica in replicas:
            replica.register("pay", Tags=["metrics"])
        eventually(list_targets, {f"127.0.0.1:{replica.app.port}": "up" for replica in replicas})
        replicas[0].put("service/deregister/pay")
        eventually(list_targets, {f"127.0.0.1:{replicas[1].app.port}": "up"})


def check_traefik(lab: Lab) -> None:
    edge, pay, port = lab.start("edge"), lab.start("pay", "protocol = 'http'"), allocate_port()
    # With this interval, only blocking queries can deliver the changes.
    provider = [f"endpoint.address=127.0.0.1:{edge.port}", "watch=true", "refreshInterval=1h"]
    options = ["--global.checkNewVersion=false", f"--entryPoints.web.address=127.0.0.1:{port}"]
    with lab.background("traefik", *options, *(f"--providers.consulCatalog.{option}" for option in provider)):
        eventually(lambda: fetch_page(port, "/pay")[0], 404)
        tags = ["traefik.http.routers.pay.rule=PathPrefix(`/pay`)"]
        pay.register("pay", Tags=tags)
        eventually(lambda: fetch_page(port, "/pay"), (200, "pay"))
        expect("/sa/edge" in pay.app.last_headers["/pay"]["x-forwarded-client-cert"], True)
        # Replicas have the same service ID, and one that is critical must not hide the other.
        second = lab.start("pay-2", "protocol = 'http'")
        second.register("pay", Tags=[*tags, "second"])
        for up, down in [(second, pay), (pay, second)]:
            up.put("service/maintenance/pay?enable=false")
            down.put("service/maintenance/pay?enable=true")
            eventually(lambda: {fetch_page(port, "/pay") for _ in range(4)}, {(200, up.app.name)})
        pay.put("service/maintenance/pay?enable=true")
        eventually(lambda: fetch_page(port, "/pay")[0], 404)


def check_spring(lab: Lab) -> None:
    project, hosts = lab.mesh.directory / "spring", lab.mesh.directory / "hosts"
    shutil.copytree(CLIENTS / "spring", project)
    # Spring registers the name of the first address that is not loopback.
    hosts.write_text(f"127.0.0.1 localhost\n{HOST_ADDRESS} {os.uname().nodename}\n")
    run_program("mount", "--bind", str(hosts), "/etc/hosts")
    run_program("mvn", "--offline", "--quiet", "package", cwd=project)
    orders, pay = lab.start("orders"), lab.start("pay")
    pay.register("pay")
    command = ["java", "-XX:TieredStopAtLevel=1", "-jar", f"{project}/target/client.jar"]
    command += ["--spring.application.name=orders", f"--server.port={allocate_port()}"]
    for options in ([], ["--spring.cloud.consul.discovery.heartbeat.enabled=true"]):
        with lab.background(*command, *options, SPRING_CLOUD_CONSUL_PORT=str(orders.port)):
            wait_until("Spring has registered", lambda: orders.get("agent/services"))
            [address] = pay.wait_for("orders", "passing")
            expect(curl(f"{address}/call/pay"), "pay")
        pay.wait_for("orders")
