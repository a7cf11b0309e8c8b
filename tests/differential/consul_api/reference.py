"""Sends the same calls to a Consul agent and to a proxy, and compares what their clients then see."""

import json
from functools import partial
from urllib.parse import quote

from differential.consul_api.lab import Lab, curl, eventually, expect
from differential.mesh import fetch_page, run_program, wait_until

CONSUL_HTTP, CONSUL_DNS = 8500, 8600
FILTERS = ["V1 in Service.Tags", "Service.Meta.k != v", "k not in Service.Meta or Service.Tags is empty"]
QUERIES = ["", "passing", "tag=v1", "tag=v1&tag=b", *(f"filter={quote(text)}" for text in FILTERS)]
NAMES = ["pay.service.consul", "v1.pay.service.eu.consul", "_pay._tcp.consul", "_pay._b.service.consul"]


def observe(http: int, dns: int) -> dict[str, object]:
    checks = json.loads(fetch_page(http, "/v1/agent/checks")[1])
    seen: dict[str, object] = {name: (it["Status"], it["ServiceID"], it["ServiceTags"]) for name, it in checks.items()}
    for query in QUERIES:
        entries = json.loads(fetch_page(http, f"/v1/health/service/pay?{query}")[1])
        seen[query] = [it["Service"][key] for it in entries for key in ("ID", "Tags", "Address", "Port", "Weights")]
    for name in NAMES:
        seen[name] = run_program("dig", "@127.0.0.1", "-p", str(dns), "+short", name, "SRV").split()[:3]
    return seen


def check_reference(lab: Lab) -> None:
    pay = lab.start("pay", "addresses = 'instance'")
    service = {"Name": "pay", "ID": "p", "Address": "127.0.0.1", "Port": pay.app.port}
    expiring = {"TTL": "1s", "DeregisterCriticalServiceAfter": "1s"}
    steps: list[tuple[str, object]] = [
        ("service/register", service | {"Tags": ["V1"], "Meta": {"k": "v"}, "Check": {"TTL": "1h"}}),
        ("check/warn/service:p", None),
        ("service/register", service | {"Weights": {"Passing": 3, "Warning": 2}, "Check": {"TTL": "2h"}}),
        ("check/update/service:p", {"Status": "passing"}),
        ("check/register", {"Name": "disk", "ServiceID": "p", "TTL": "1h"}),
        ("service/register", service | {"Connect": {"Native": False}}),
        ("service/register?replace-existing-checks", service | {"Tags": ["V1", "b"]}),
        ("service/maintenance/p?enable=true", None),
        ("service/maintenance/p?enable=false", None),
        ("service/deregister/p", None),
        ("service/register", service | {"Checks": [expiring, {"TTL": "1h", "Status": "passing"}]}),
    ]
    ours = partial(observe, pay.port, pay.proxy.dns)
    with lab.background("consul", "agent", "-dev", "-datacenter=eu", "-hcl", "disable_update_check = true"):
        wait_until("Consul is ready", lambda: "serfHealth" in fetch_page(CONSUL_HTTP, "/v1/health/state/any")[1])
        for route, body in steps:
            expect(curl("--fail", "-XPUT", "-d", json.dumps(body), f"127.0.0.1:{CONSUL_HTTP}/v1/agent/{route}"), "")
            pay.put(route, body)
            eventually(ours, observe(CONSUL_HTTP, CONSUL_DNS))
        wait_until("Consul deregisters", lambda: "pay" not in fetch_page(CONSUL_HTTP, "/v1/catalog/services")[1], 300)
        eventually(ours, observe(CONSUL_HTTP, CONSUL_DNS))
