"""Checks of the API with plain HTTP."""

import json
import signal
import time
from pathlib import Path
from xml.etree import ElementTree

from differential.consul_api.figures import add_services
from differential.consul_api.lab import Lab, eventually, expect
from differential.eureka.api import JSON, list_instances, read_guide, register, send, start_from_guide, wait_for
from differential.mesh import HOST_ADDRESS, allocate_port, fetch_page, run_program, wait_until


def check_guide(lab: Lab) -> None:
    pay = start_from_guide(lab, "pay")
    instance = json.loads(run_program("sh", "-ec", read_guide("sh")))["instance"]
    expect((instance["port"]["$"], instance["overriddenStatus"]), (8080, "OUT_OF_SERVICE"))
    wait_for(pay, "pay", "OUT_OF_SERVICE")
    lab.mesh.kill(pay.proxy)


def check_statuses(lab: Lab) -> None:
    def change(method: str, suffix: str, status: str) -> None:
        expect(send(pay, method, f"apps/PAY/one{suffix}"), (200, ""))
        expect(json.loads(send(pay, "GET", "apps/pay/one")[1])["instance"]["status"], status)
        wait_for(pay, "pay", status)

    pay = lab.start("pay")
    # Netflix/eureka#1398: an instance that registered as OUT_OF_SERVICE never became UP.
    register(pay, "PAY", status="OUT_OF_SERVICE")
    wait_for(pay, "pay", "DOWN")
    expect(send(pay, "PUT", "apps/PAY/one?status=UP"), (404, ""))
    register(pay, "PAY")
    wait_for(pay, "pay", "UP")
    # Netflix/eureka#955: an instance stayed UNKNOWN after its override was deleted.
    change("PUT", "/status?value=OUT_OF_SERVICE", "OUT_OF_SERVICE")
    register(pay, "PAY")
    change("PUT", "?status=UP", "OUT_OF_SERVICE")
    change("DELETE", "/status", "UP")
    change("PUT", "?status=UP&lastDirtyTimestamp=1", "UP")
    # Netflix/eureka#717: an override with UP hid later failures.
    change("PUT", "/status?value=UP", "UP")
    register(pay, "PAY", status="DOWN")
    change("PUT", "", "DOWN")
    expect([send(pay, "DELETE", "apps/PAY/one")[0] for _ in range(2)], [200, 404])
    wait_for(pay, "pay")


def check_lease(lab: Lab) -> None:
    """One address reaches instances on different ports, as long as their leases last."""

    def list_servers() -> set[str]:
        return {fetch_page(port, "/")[1] for _ in range(20)}

    first, second = lab.start("pay-1"), lab.start("pay-2")
    register(first, "pay", metadata={"team": "a", "version": 1})
    register(second, "pay", metadata={"team": "a", "version": 2})
    [port] = wait_for(first, "pay", "UP")
    eventually(list_servers, {"pay-1", "pay-2"})
    expect([it["metadata"] for it in list_instances(first)], [{"team": "a"}])
    register(second, "pay", leaseInfo={"durationInSecs": 3})
    eventually(lambda: second.get("agent/checks")["lease:pay:one"]["Status"], "critical")
    eventually(list_servers, {"pay-1"})
    eventually(lambda: (send(second, "PUT", "apps/pay/one")[0], fetch_page(port, "/")[1]), (200, "pay-2"))


def check_names(lab: Lab) -> None:
    def list_names() -> dict[str, str]:
        return {it["app"]: it["vipAddress"] for it in list_instances(first)}

    lab.mesh.cli("eu", "accounts", "set", f"{lab.namespace}/pay", "--serves", f"pay-api.{lab.namespace}")
    first, second = lab.start("pay-1"), lab.start("pay-2")
    # ArthurHlt/go-eureka-client#10: an instance without vipAddress was not found.
    register(first, "PAY_API", vipAddress="")
    # spring-cloud/spring-cloud-netflix#1675: a double slash failed each heartbeat.
    expect(send(first, "PUT", "/apps/PAY_API/one")[0], 200)
    ec2 = {"name": "Amazon", "metadata": {"instance-id": "i-1"}}
    register(second, "PAY-API", vipAddress="Pay-Api", instanceId=None, dataCenterInfo=ec2)
    expect(send(second, "PUT", "apps/PAY-API/i-1")[0], 200)
    eventually(list_names, {"PAY_API": "pay_api", "PAY-API": "Pay-Api,pay-api"})
    for asked, listed in [("pay_api", "PAY_API"), ("pay.api", "PAY-API")]:
        expect(json.loads(send(first, "GET", f"apps/{asked}")[1])["application"]["name"], listed)
    expect(send(second, "DELETE", "apps/PAY-API/i-1")[0], 200)
    eventually(list_names, {"PAY_API": "pay_api", "PAY-API": "pay-api"})


def check_ports(lab: Lab) -> None:
    """Metadata names only ports that the listed address has."""
    pay, web = lab.start("pay"), lab.start("web", "[outbound]\ncapture = true")
    register(pay, "pay", metadata={"gRPC_port": "80", "jmx.port": "9010"})
    for reader, metadata in [(web, {"gRPC_port": "80"}), (pay, {})]:
        wait_for(reader, "pay", "UP")
        expect([it["metadata"] for it in list_instances(reader)], [metadata])


def check_xml(lab: Lab) -> None:
    pay, text = lab.start("pay"), "</a><b c='d'>&amp;]]>\"\r\né😀"
    register(pay, "pay", instanceId="<&>", vipAddress="bank", metadata={"a": text, "b": "\x02", "c d": 1, "$": 2})
    wait_for(pay, "pay", "UP")
    for route in ("apps/", "v2/apps/PAY", "apps/pay/%3C%26%3E"):
        [instance] = ElementTree.fromstring(send(pay, "GET", route, headers={})[1]).iter("instance")
        expect({it.tag: it.text for it in instance.findall("metadata/*")}, {"a": text, "b": "\ufffd"})
        expect(instance.findtext("vipAddress"), "pay")


def check_refusals(lab: Lab) -> None:
    file, token = lab.mesh.directory / "eureka.token", JSON | {"Authorization": "Bearer secret"}
    file.write_text("secret\n")
    pay = lab.start("pay", f"token_file = '{file}'", host="0.0.0.0")
    register(pay, "pay")
    expect("accounts set" in register(pay, "other", 403), True)
    register(pay, "pay", 403, ipAddr="192.0.2.2")
    register(pay, "pay", 403, port=pay.proxy.admin)
    register(pay, "pay", 400, metadata={"a": "x" * 9000})
    register(pay, "pay", 409, instanceId="second", port=allocate_port())
    for method, route, headers, host, status in [
        ("POST", "apps/pay", {}, "localhost", 400),
        ("PUT", "apps/pay/one/status?value=GONE", {}, "localhost", 400),
        ("PUT", "apps/pay/one/metadata?a=b", {}, "localhost", 501),
        ("GET", "apps/none", {}, "localhost", 404),
        ("DELETE", "apps/other/one", {}, "localhost", 404),
        ("DELETE", "apps/pay/one", {"Origin": "null"}, "localhost", 403),
        ("GET", "apps", {"Host": "page.example"}, "localhost", 403),
        ("GET", "apps", {"Host": "localhost"}, HOST_ADDRESS, 403),
        ("GET", "apps/pay/one", token, HOST_ADDRESS, 404),
        ("DELETE", "apps/pay/one", token, HOST_ADDRESS, 403),
    ]:
        expect((method, route, send(pay, method, route, None, headers, host)[0]), (method, route, status))
    wait_for(pay, "pay", "UP")
    [instance] = json.loads(send(pay, "GET", "apps/pay", None, token, HOST_ADDRESS)[1])["application"]["instance"]
    expect(instance["port"]["$"], pay.app.port)


def check_restarts(lab: Lab) -> None:
    """Cached addresses, leases and overrides outlast restarts of the proxy, and a registry that hangs or is down."""

    def expect_unchanged() -> None:
        eventually(lambda: fetch_page(port, "/"), (200, "pay"))
        expect(send(web, "PUT", "apps/web/one?status=UP")[0], 200)
        expect(json.loads(send(web, "GET", "apps/web/one")[1])["instance"]["status"], "OUT_OF_SERVICE")
        expect(wait_for(web, "pay", "UP"), [port])

    registry = lab.mesh.start_region("ap").registry
    pay, web, late = (lab.start(name, region="ap") for name in ("pay", "web", "late"))
    register(pay, "pay")
    register(web, "web")
    send(web, "PUT", "apps/web/one/status?value=OUT_OF_SERVICE")
    [port] = wait_for(web, "pay", "UP")
    # Keeps the kernel from giving the port to another socket of the suite's network namespace while the proxy is down.
    Path("/proc/sys/net/ipv4/ip_local_reserved_ports").write_text(str(port))
    web.proxy.process.stop()
    lab.mesh.restart(web.proxy)
    expect_unchanged()
    registry.process.send_signal(signal.SIGSTOP)
    expect_unchanged()
    register(late, "late", 503)
    registry.process.stop()
    expect_unchanged()
    lab.mesh.restart(registry)
    wait_for(web, "late", "UP")
    wait_for(pay, "web", "OUT_OF_SERVICE")
    run_program(lab.mesh.isthmus, "hot-restart", web.proxy.pid)
    expect_unchanged()


def check_eviction(lab: Lab) -> None:
    pay = lab.start("pay")
    register(pay, "pay", leaseInfo={"durationInSecs": 1})
    wait_for(pay, "pay", "DOWN")
    wait_until("the instance is removed", lambda: not list_instances(pay))
    expect(send(pay, "PUT", "apps/pay/one")[0], 404)


def check_large(lab: Lab) -> None:
    add_services(lab, lab.namespace, 500)
    web = lab.start("web")
    eventually(lambda: len(list_instances(web)), 500)
    for name, headers in [("JSON", JSON), ("XML", {})]:
        start = time.monotonic()
        text = send(web, "GET", "apps", None, headers)[1]
        print(f"500 services as {name}: {len(text) // 1000} kB in {time.monotonic() - start:.2f} s")
        expect("UP_500_" in text, True)
    limited = lab.start("limited", "[outbound.demand]\nservices_max = 100")
    eventually(lambda: "outbound.everything" in send(limited, "GET", "apps")[1], True)


def check_overflow(lab: Lab) -> None:
    """With more services than loopback ports, those that have one are listed."""
    add_services(lab, lab.namespace, 2050)
    web = lab.start("web", "[outbound.demand]\nservices_max = 3000")
    eventually(lambda: len(list_instances(web)), 2048)
