"""Checks of the API and the DNS zone with plain HTTP, curl and dig."""

import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed

import grpc  # type: ignore[import-untyped]

from differential.checks import call
from differential.consul_api.lab import Application, Lab, curl, eventually, expect
from differential.mesh import HOST_ADDRESS, Service, allocate_port, fetch_page

CAPTURED_USER = 4321
HTTP_ON_PORT_80 = "protocol = 'http'\nservice_port = 80"


def check_refusals(lab: Lab) -> None:
    token = lab.mesh.directory / "consul.token"
    token.write_text("secret\n")
    pay = lab.start("pay", f"token_file = '{token}'", host="0.0.0.0")
    pay.register("pay")
    for _ in range(2):
        refusal = pay.register("other", 403, Check={"TTL": "1m"})
    pay.register("pay", 403, Address="192.0.2.2")
    pay.register("pay", 403, Port=pay.proxy.admin)
    pay.register("pay", 403, Check={"TCP": "192.0.2.2:80", "Interval": "1s"})
    pay.register("pay", 400, Check={"Args": ["true"], "Interval": "1s"})
    pay.register("pay", 400, Tags=["x" * 9000])
    pay.register("pay", 409, ID="second", Port=allocate_port())
    for method, route, headers, host, status in [
        ("GET", "kv/key", {}, "localhost", 501),
        ("PUT", "catalog/register", {}, "localhost", 501),
        ("GET", "health/service/pay?filter=Typo==1", {}, "localhost", 400),
        ("GET", "health/service/pay?ns=*", {}, "localhost", 400),
        ("GET", "health/service/pay?dc=mars", {}, "localhost", 400),
        ("PUT", "agent/check/pass/none", {}, "localhost", 404),
        ("GET", "agent/service/deregister/pay", {}, "localhost", 405),
        ("PUT", "agent/service/deregister/pay", {"Origin": "null"}, "localhost", 403),
        ("PUT", "agent/service/deregister/pay", {"X-Consul-Token": "secret"}, HOST_ADDRESS, 403),
        ("GET", "catalog/services", {"Host": "localhost"}, HOST_ADDRESS, 403),
        ("GET", "catalog/services", {"X-Consul-Token": "secret"}, HOST_ADDRESS, 200),
    ]:
        expect((route, pay.call(method, route, None, headers, host).status), (route, status))
    expect(list(pay.get("agent/services")), ["pay"])
    expect(curl(*pay.wait_for("pay", "passing")), "pay")
    lab.mesh.cli("eu", *refusal.partition("with: isthmus ")[2].split())
    pay.register("other", Tags=["x" * 4000])
    expect(pay.get("catalog/services"), {"other": ["x" * 4000], "pay": []})


def check_health(lab: Lab) -> None:
    pay = lab.start("pay")
    url = f"http://localhost:{pay.app.port}/health"
    pay.register("pay", Check={"HTTP": url, "Interval": "1s", "Header": {"X-Key": ["a"]}})
    for pay.app.health, status in [(200, "passing"), (429, "warning"), (302, "critical")]:
        pay.wait_for("pay", status)
    expect({path: headers["X-Key"] for path, headers in pay.app.last_headers.items()}, {"/health": "a"})

    serving = {"Check": grpc.unary_unary_rpc_method_handler(lambda *_: b"\x08\x01")}
    server = grpc.server(
        ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("grpc.health.v1.Health", serving)]
    )
    target = f"127.0.0.1:{allocate_port()}"
    server.add_insecure_port(target)
    server.start()
    pay.put("check/deregister/service:pay")
    pay.register("pay", Checks=[{"GRPC": f"{target}/pay", "Interval": "1s"}, {"TCP": target, "Interval": "1s"}])
    pay.wait_for("pay", "passing")
    server.stop(0)
    eventually(lambda: [pay.get("agent/checks")[f"service:pay:{at}"]["Status"] for at in (1, 2)], ["critical"] * 2)


def check_shares(lab: Lab) -> None:
    """An instance keeps its share with a warning, and with a critical check of another service on its proxy."""

    def list_servers() -> set[str]:
        answers = Counter(call(web.proxy, "http://pay.shares/")[1] for _ in range(40))
        return {name for name, count in answers.items() if count >= 10}

    lab.mesh.cli("eu", "accounts", "set", "shares/pay", "--serves", "pay.shares,other.shares")
    first, second, web = (lab.start(name, "protocol = 'http'\nservice_port = 80") for name in ("pay-1", "pay-2", "web"))
    first.register("pay", Check={"TTL": "1h", "Status": "passing"})
    second.register("pay")
    eventually(list_servers, {"pay-1", "pay-2"})
    first.put("check/fail/service:pay")
    eventually(list_servers, {"pay-2"})
    first.put("check/warn/service:pay")
    eventually(list_servers, {"pay-1", "pay-2"})
    first.put("check/pass/service:pay")
    first.register("other", Port=Application("other").port, Check={"TTL": "1h"})
    web.wait_for("other", "critical")
    web.wait_for("pay", "passing", "passing")
    eventually(list_servers, {"pay-1", "pay-2"})
    # A critical instance is a last resort, so only a healthy one shows that it is avoided.
    second.register("other", Port=Application("healthy").port)
    eventually(lambda: {call(web.proxy, "http://other.shares/")[1] for _ in range(40)}, {"healthy"})


def check_blocking(lab: Lab) -> None:
    pay, web = lab.start("pay"), lab.start("web", "blocked_max = 1")
    index = web.call("GET", "health/service/pay").index
    with ThreadPoolExecutor() as pool:
        calls = as_completed([pool.submit(web.call, "GET", f"health/service/pay?index={index}") for _ in range(2)])
        expect(next(calls).result().status, 429)
        web.register("web")
        pay.register("pay")
        changed = next(calls).result()
    expect(changed.index > index and '"passing"' in changed.text, True)
    web.put("service/deregister/web")
    expect(web.call("GET", f"health/service/pay?index={changed.index}&wait=100ms"), changed)


def check_addresses(lab: Lab) -> None:
    """Each address and name must reach exactly the instances that it was given for."""
    databases = {name: lab.start(f"db-{name}", HTTP_ON_PORT_80) for name in ("primary", "replica")}
    databases["far"] = lab.start("db-far", HTTP_ON_PORT_80, "us")
    for tag, database in databases.items():
        database.register("db", Tags=[tag])
    lab.mesh.cli("us", "accounts", "set", f"{lab.namespace}/db", "--serves", f"hidden.{lab.namespace}")
    databases["far"].register("hidden")
    lab.mesh.export("us", f"db.{lab.namespace}")
    plain, captured = lab.start("plain", "failover = true"), lab.start("captured", "[outbound]\ncapture = true")
    lab.mesh.capture(captured.proxy, CAPTURED_USER)
    proxy = f"127.0.0.1:{plain.proxy.outbound}"
    for query, name, tag in [
        ("db?tag=primary", "primary.db.service.consul", "primary"),
        ("db?tag=replica", f"replica.db.service.{lab.namespace}.ns.consul", "replica"),
        ("db?dc=us", "db.service.us.consul", "far"),
    ]:
        loopback, virtual = plain.wait_for(query, "passing"), captured.wait_for(query, "passing")
        srv = "127.0.0.1:" + plain.dig("+short", name, "SRV").split()[2]
        expect(curl(*[*loopback, srv] * 4), f"db-{tag}" * 8)
        expect(curl(*[*virtual, f"{name}."] * 4, user=CAPTURED_USER), f"db-{tag}" * 8)
        for options in ([], ["--proxytunnel"]):
            expect(curl("--proxy", proxy, *options, *[name] * 8), f"db-{tag}" * 8)
        expect("/sa/plain" in databases[tag].app.last_headers["/"]["x-forwarded-client-cert"], True)
    expect(plain.get("catalog/datacenters"), ["eu", "us"])
    expect(plain.get("catalog/services?dc=us"), {"db": ["far"]})
    expect("hidden" in lab.mesh.cli("eu", "endpoints", f"db.{lab.namespace}", "-o", "json"), False)

    databases["replica"].register("db", Tags=["primary"])
    shared = captured.dig("+short", "db.virtual.consul") + ":80"
    expect(shared in captured.wait_for("db?tag=primary", "passing", "passing"), False)
    expect(captured.wait_for("db", "passing", "passing"), [shared] * 2)
    for tag in ("primary", "replica"):
        databases[tag].put("service/maintenance/db?enable=true")
    captured.wait_for("db?passing")
    expect(curl(shared, user=CAPTURED_USER), "db-far")
    expect(curl(*plain.wait_for("db", "critical", "critical", "passing")[2:]), "db-far")


def check_dns(lab: Lab) -> None:
    """A proxy in another namespace stands for the Consul that is being replaced."""
    old = Lab(lab.mesh, "legacy").start("old", "addresses = 'instance'")
    new = lab.start("new", f"dns_forward = ['127.0.0.1:{old.proxy.dns}']")
    old.register("old")
    new.register("new")
    expect(new.dig("+short", "eu-dns-new.node.consul"), "127.0.0.1")
    for transport in ("+tcp", "+notcp"):
        expect(new.dig("+short", transport, "_old._tcp.consul", "SRV"), f"1 1 {old.app.port} 7f000001.addr.consul.")
    expect(new.dig("+short", "7f000001.addr.consul"), "127.0.0.1")
    expect("NXDOMAIN" in new.dig("none.service.consul"), True)
    expect("REFUSED" in new.dig("other.example"), True)


def check_declared_service(lab: Lab) -> None:
    app = Application("declared")
    pay = lab.start("pay", "tags = ['a']", services=[Service("pay", 80, app.port)], labels={"version": "v1"})
    expect(curl(*pay.wait_for("pay?tag=a&filter=Service.Meta.version==v1", "passing")), "declared")
    pay.register("pay", 409)
    pay.register("pay", Port=app.port, Tags=["b"], Check={"TTL": "1m"})
    pay.wait_for("pay?tag=b", "critical")
    pay.put("service/deregister/pay")
    pay.wait_for("pay?tag=a", "passing")


def check_allow_list(lab: Lab) -> None:
    port = allocate_port()
    service = f"name = 'pay'\nport = 80\napp = '127.0.0.1:{port}'\nallow = ['spiffe://eu/ns/shop/sa/web']"
    lab.mesh.cli("eu", "accounts", "set", f"{lab.namespace}/pay", "--serves", f"other.{lab.namespace}")
    lab.start("pay", f"[[service]]\n{service}").register("other", 409, Port=port)


def check_outage(lab: Lab) -> None:
    """The registry hangs, and the proxy restarts meanwhile."""
    registry = lab.mesh.start_region("ap").registry.process
    pay, web, gone = (lab.start(name, region="ap") for name in ("pay", "web", "gone"))
    pay.register("pay", Check={"TTL": "1h", "Status": "passing"})
    web.wait_for("pay", "passing")
    eventually((lab.mesh.directory / pay.proxy.name / "view").exists, True)
    registry.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda workload: workload.register(workload.app.name, 503), (web, gone)))
    gone.put("service/deregister/gone")
    eventually(lambda: "Consul registration failed" in web.proxy.log.read_text(), True)
    lab.mesh.kill(pay.proxy)
    with lab.background(str(lab.mesh.isthmus), "proxy", "--config", str(pay.proxy.config)):
        eventually(lambda: list(pay.get("agent/services")), ["pay"])
        port = int(web.wait_for("pay", "passing")[0].split(":")[1])
        eventually(lambda: fetch_page(port, "/"), (200, "pay"))
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(pay.register, "pay", Tags=["new"], Check={"TTL": "1h", "Status": "passing"})
            pay.put("check/warn/service:pay")
            # The account may not serve `other`, so this gets 200 only if it is never submitted.
            canceled = pool.submit(pay.register, "other")
            eventually(lambda: pay.call("PUT", "agent/service/deregister/other").status, 200)
            for enable in (True, False):
                pay.put(f"service/maintenance/pay?enable={enable}")
            expect(waiting.done() or canceled.done(), False)
            registry.send_signal(signal.SIGCONT)
        canceled.result()
        web.wait_for("pay", "warning")
        web.wait_for("web", "passing")
        web.wait_for("gone")
        expect(gone.get("agent/services"), {})
