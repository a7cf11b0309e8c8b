"""Calls every form of a name through every way into the mesh, and checks which endpoint responds."""

from differential.checks import eventually, expect
from differential.mesh import Proxy, Service, Upstream, allocate_port, try_program
from differential.names.site import APP_USER, CAPTURE, Site, dig, serve_text

HTTP, TCP = 80, 5432
SUFFIXES = ["", ".svc", ".svc.cluster.local"]
# Each name has the region that must respond. `pay` and the headless `db` run in both; `far` and `log` only in `us`.
SERVICES = {
    **{f"{name}.shop{suffix}": "eu" for name in ("pay", "db") for suffix in SUFFIXES},
    **{f"{name}.shop{suffix}": "us" for name in ("far", "log") for suffix in [*SUFFIXES, ".svc.clusterset.local"]},
    **{f"{name}.shop.svc.{region}.region.isthmus": region for name in ("pay", "db") for region in ("eu", "us")},
    "pay.shop.svc.clusterset.local": "eu",
    "PAY.Shop.svc.US.region.isthmus.": "us",
}
ENDPOINTS = {
    **{f"m-0.{name}.shop{suffix}": region for name, region in [("db", "eu"), ("log", "us")] for suffix in SUFFIXES},
    **{f"m-0.{region}.db.shop.svc.clusterset.local": region for region in ("eu", "us")},
    "M-0.US.db.shop.svc.clusterset.local.": "us",
}
# The registry's DNS does not have these.
PROXY_NAMES = {
    "pay": "eu",
    "far": "us",
    **{f"pay.{kind}.consul": "eu" for kind in ("service", "connect", "virtual", "service.shop.ns")},
    **{f"pay.service.{scope}.consul": "us" for scope in ("us", "us.dc", "us.peer")},
    "v1.pay.service.consul": "eu",
    "v1.pay.service.us.consul": "us",
}
NAMES = SERVICES | ENDPOINTS | PROXY_NAMES


def consul_toml() -> str:
    return f"consul = {{ listen = '127.0.0.1:{allocate_port()}', tags = ['v1'] }}\n"


def start_client(site: Site) -> Proxy:
    for region, names in [("eu", ["pay", "db"]), ("us", ["pay", "db", "far", "log"])]:
        site.start_region(region)
        with site.on_remote():
            apps = {name: serve_text(allocate_port(), f"{name} in {region}") for name in names}
        services = [
            Service(name, port, apps[name], protocol, headless=name in ("db", "log"))
            for name in names
            for port, protocol in [(HTTP, "http"), (TCP, "tcp")]
        ]
        toml = f"workload.hostname = 'm-0'\ninbound.listen = '192.0.2.2:{allocate_port()}'\n{consul_toml()}"
        site.start_proxy(region, "remote", "shop", services=services, extra_toml=toml)

    site.peer("eu", "us")
    for name in names:
        site.export("us", f"{name}.shop")
    client = site.start_proxy("eu", "web", "shop", extra_toml=CAPTURE + consul_toml())
    site.capture(client, APP_USER)
    eventually("the last export arrives", lambda: bool(dig(client.dns, "log.shop")))
    return client


def list_wrong_calls(way: str, targets: dict[str, str], *options: str, user: int = 0) -> list[str]:
    """`targets` maps each name to the authority to call."""
    urls = [f"http://{authority}/" for authority in targets.values()]
    output = try_program("curl", "-q", "-sf", "-m", 60, "-w", "%{errormsg}\n", *options, *urls, user=user).stdout
    wrong = []
    for (name, authority), response in zip(targets.items(), output.splitlines(), strict=True):
        service = next(label for label in name.lower().split(".") if label in ("pay", "db", "far", "log"))
        if response != f"{service} in {NAMES[name]}":
            wrong.append(f"{way}, {name} at {authority}: {response}")
    return wrong


def check_names(site: Site) -> None:
    client = start_client(site)
    proxy = ["--proxy", f"127.0.0.1:{client.outbound}"]

    wrong = list_wrong_calls("http_proxy", {name: name for name in NAMES}, *proxy)
    for port in (HTTP, TCP):
        targets = {name: f"{name}:{port}" for name in NAMES}
        wrong += list_wrong_calls("CONNECT", targets, "--proxytunnel", *proxy)
        wrong += list_wrong_calls("capture", targets, "--ipv4", user=APP_USER)
        # The local endpoint of `db` keeps its own address, which is IPv4.
        targets = {name: to for name, to in targets.items() if NAMES[name] == "us" or "db." not in name}
        wrong += list_wrong_calls("capture over IPv6", targets, "--ipv6", user=APP_USER)

    for port, names in [(client.dns, NAMES), (site.registry_dns["eu"], SERVICES | ENDPOINTS)]:
        for transport in ("+notcp", "+tcp"):
            # One record each.
            if len(dig(port, transport, *names)) != len(names):
                wrong.append(f"DNS on port {port} {transport}: { {it: dig(port, it, transport) for it in names} }")
    assert not wrong, "\n".join(wrong)

    for name in ("m-1.us.db.shop.svc.clusterset.local", "m-0.pay.shop.svc", "far.shop.svc.eu.region.isthmus"):
        expect(f"addresses of {name}", dig(client.dns, name), [])
        expect(f"curl's exit code for {name}", try_program("curl", "-qsf", *proxy, f"http://{name}/").returncode, 22)

    upstreams = [Upstream(name, port) for name in SERVICES for port in (HTTP, TCP)]
    client = site.start_proxy("eu", "batch", "shop", upstreams=upstreams)
    for port in (HTTP, TCP):
        targets = {name: f"127.0.0.1:{client.upstreams[Upstream(name, port)]}" for name in SERVICES}
        expect("wrong calls", list_wrong_calls("upstream", targets), [])
