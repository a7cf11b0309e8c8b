"""Personal data in access logs and spans, and the access report."""

from differential.checks import expect
from differential.edge.objects import build_object
from differential.guardrails.shop import TAG, Shop, expect_text, fetch_status
from differential.mesh import HOST_ADDRESS, wait_until


def send_request(port: int, host: str, path: str) -> None:
    wait_until(f"{host} responds", lambda: fetch_status(port, host, f"{path}/first") == 200)
    expect(path, fetch_status(port, host, path), 200)


def check_records(shop: Shop, path: str, *, is_tagged: bool) -> None:
    def read_lines() -> dict[str, bool]:
        lines = shop.read_access_log()
        return {line["reporter"]: line.get("personal_data", False) for line in lines if line["path"] == path}

    def read_spans() -> dict[str, bool]:
        spans = [span for span in shop.collector.spans if path in span["tags"].values()]
        return {span["kind"]: span["tags"].get("isthmus.personal_data") == "true" for span in spans}

    wait_until(f"both proxies have reported {path}", lambda: len(read_lines()) == len(read_spans()) == 2)
    expect(f"log lines of {path}", read_lines(), {"source": is_tagged, "destination": is_tagged})
    expect(f"spans of {path}", read_spans(), {"CLIENT": is_tagged, "SERVER": is_tagged})


def check_tags(shop: Shop) -> None:
    send_request(shop.web.outbound, "pay.shop", "/from-us")
    for path in ("/pay", "/account", "/news"):
        send_request(80, "shop.test", path)
    for path in ("/from-us", "/pay", "/account", "/news"):
        check_records(shop, path, is_tagged=path != "/news")


def check_serving_regions(shop: Shop) -> None:
    tags = {row["service"]: row["tagged_by"] for row in shop.report("eu")["personal_data"]}
    expect("tags", tags, {"blog.shop": ["HTTPRoute shop/site, rule 1 (account)"], "pay.shop": ["workloads in eu"]})
    [row] = shop.report("us")["personal_data"]
    expect("regions without a policy", (row["may_serve"], row["excludes_new_regions"]), (["eu"], False))
    shop.mesh.apply("us", [build_object("isthmus.dev/v1", "FailoverPolicy", "home", {"localOnly": True})])
    [row] = shop.report("us")["personal_data"]
    expect("regions with a policy", (row["may_serve"], row["excluded"]), ([], {"eu": "FailoverPolicy shop/home"}))


def check_external_route(shop: Shop) -> None:
    spec = {"hosts": [HOST_ADDRESS], "http": [{"route": [{"destination": {"host": HOST_ADDRESS}}]}]}
    route = build_object("networking.istio.io/v1", "VirtualService", "partner", spec)
    route["metadata"]["annotations"] = {TAG: "true"}
    shop.mesh.apply("us", [route])

    def is_logged() -> bool:
        fetch_status(shop.web.outbound, shop.external_host, "/partner")
        return any(line["path"] == "/partner" and line.get("personal_data") for line in shop.read_access_log())

    wait_until("a request to the external host is tagged", is_logged)
    hosts = [row["service"] for row in shop.report("us")["personal_data"] if row["outside_mesh"]]
    expect("tagged external hosts", hosts, [HOST_ADDRESS])


def check_differences(shop: Shop) -> None:
    differences = shop.report("us", *shop.select_other_region("eu"))["differences"]
    values = {row["subject"]: row["values"] for row in differences}
    expect("a guardrail of one region", values["EgressPolicy isthmus-system/base"], {"eu": True, "us": False})
    expect_text(shop.run_failing("us", "access", "report", *shop.select_other_region("us")), "name each region once")


def check_unreachable_region(shop: Shop) -> None:
    output = shop.run_failing("us", "access", "report", "--timeout", "5s", *shop.select_other_region("eu"))
    expect_text(output, "exited with 5:\nisthmus: cannot compare with")
