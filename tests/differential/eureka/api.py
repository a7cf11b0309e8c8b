"""Calls Eureka's API on a workload's Consul listener, and reads the guide."""

import http.client
import json
import re
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from differential.consul_api.lab import Application, Lab, Workload, eventually, expect
from differential.mesh import SETUP_TIMEOUT_SECONDS

ROOT = Path(__file__).parents[3]
JSON = {"Accept": "application/json"}


def read_guide(language: str) -> str:
    [block] = re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / "docs/guides/eureka.md").read_text(), re.M | re.S)
    return str(block)


def start_from_guide(lab: Lab, name: str) -> Workload:
    """Only one can run at a time."""
    proxy = lab.mesh.start_proxy(
        "eu", f"{lab.namespace}-{name}", lab.namespace, account=name, extra_toml=read_guide("toml")
    )
    return Workload(proxy, 8761, Application(name))


def send(
    to: Workload,
    method: str,
    route: str,
    body: object = None,
    headers: Mapping[str, str] = JSON,
    host: str = "127.0.0.1",
) -> tuple[int, str]:
    with closing(http.client.HTTPConnection(host, to.port, timeout=SETUP_TIMEOUT_SECONDS)) as connection:
        connection.request(method, f"/eureka/{route}", None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def register(workload: Workload, app: str, code: int = 204, **fields: object) -> str:
    """Registers the workload's application with the ID `one`."""
    instance = {
        "instanceId": "one",
        "hostName": "127.0.0.1",
        "port": workload.app.port,
        "leaseInfo": {"durationInSecs": 3600},
    }
    status, text = send(workload, "POST", f"apps/{app}", {"instance": instance | fields})
    expect((status, text), (code, text))
    return text


def list_instances(workload: Workload, route: str = "apps") -> list[Any]:
    status, text = send(workload, "GET", route)
    if status != 200:
        raise http.client.HTTPException(f"{status} {text}")
    return [instance for app in json.loads(text)["applications"]["application"] for instance in app["instance"]]


def wait_for(workload: Workload, app: str, *statuses: str) -> list[int]:
    """Waits until the listed instances have these statuses, and returns their ports."""
    eventually(lambda: tuple(it["status"] for it in list_instances(workload, f"vips/{app}")), statuses)
    return [it["port"]["$"] for it in list_instances(workload, f"vips/{app}")]
