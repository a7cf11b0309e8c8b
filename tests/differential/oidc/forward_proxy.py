"""Which requests go through a company's proxy. Servers recognize them by their source address."""

import json
import os
from collections.abc import Iterable

from differential.checks import call, eventually, expect, expect_refusal
from differential.mesh import HOST_ADDRESS, Service, allocate_port, run_program, try_program
from differential.oidc.imitation import Imitation
from differential.oidc.site import Site, expect_login

PROXY_SOURCE = "127.0.0.77"
# The environment, the changes to the kubeconfig's cluster, and the route of the requests.
Case = tuple[dict[str, str], dict[str, str], str]


def start_tinyproxy(site: Site) -> str:
    port = allocate_port()
    config = f"Port {port}\nListen 127.0.0.1\nBind {PROXY_SOURCE}\nTimeout 600\nBasicAuth ann top-secret\n"
    site.start_program("tinyproxy.conf", port, config, "tinyproxy", "-d", "-c")
    return f"http://ann:top%2Dsecret@127.0.0.1:{port}"


def list_cases(server: Imitation, proxy: str) -> list[Case]:
    loopback, down = f"https://127.0.0.1:{server.port}", f"http://127.0.0.1:{allocate_port()}"
    return [
        ({"HTTPS_PROXY": proxy}, {}, "proxy"),
        ({"HTTPS_PROXY": "", "https_proxy": proxy, "NO_PROXY": ",127.0.0.1,"}, {}, "proxy"),
        ({"HTTPS_PROXY": proxy, "no_proxy": f"a, {HOST_ADDRESS}/24"}, {}, "direct"),
        ({"HTTPS_PROXY": proxy}, {"server": loopback}, "direct"),
        ({"http_proxy": proxy, "ALL_PROXY": proxy}, {}, "direct"),
        ({"HTTPS_PROXY": down, "NO_PROXY": "*"}, {"server": loopback, "proxy-url": proxy}, "proxy"),
        ({"HTTPS_PROXY": proxy}, {"tls-server-name": "other.test"}, ""),
        ({"HTTPS_PROXY": proxy.replace("ann", "bob")}, {}, ""),
        ({"HTTPS_PROXY": proxy.replace("ann", "ann@corp.test").replace("%2D", "-")}, {}, ""),
        ({"HTTPS_PROXY": proxy.removeprefix("http://") + "/"}, {}, "proxy"),
        ({"HTTPS_PROXY": "not a URL", "NO_PROXY": "*"}, {}, "direct"),
        ({"HTTPS_PROXY": down}, {}, ""),
    ]


def expect_routes(server: Imitation, cases: Iterable[Case], *command: object) -> None:
    site, file = server.site, server.site.directory / "kubeconfig"
    for variables, changes, route in cases:
        cluster = {"server": site.url, "certificate-authority": str(site.ca)} | changes
        kubeconfig = {
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "b", "user": "c"}}],
            "clusters": [{"name": "b", "cluster": cluster}],
            "users": [{"name": "c", "user": {"token": "d"}}],
        }
        file.write_text(json.dumps(kubeconfig))
        server.requests.clear()
        environment = {"PATH": os.environ["PATH"], "KUBECONFIG": str(file)} | variables
        errors = try_program(*command, env=environment, cwd=site.directory).stderr

        seen = {("proxy" if it.source == PROXY_SOURCE else "direct", it.authorization) for it in server.requests}
        expect(f"{command} with {variables}, {changes}: {errors}", seen, {(route, "Bearer d")} if route else set())
        assert "secret" not in errors, errors


def check_api_server(site: Site) -> None:
    server = Imitation(site)
    expect_routes(server, list_cases(server, start_tinyproxy(site)), site.isthmus, "inject", "-")


def compare_with_kubectl(site: Site) -> None:
    server, proxy, socks, tls = Imitation(site), start_tinyproxy(site), allocate_port(), allocate_port()
    site.start_program("socks.sh", socks, f"exec microsocks -i 127.0.0.1 -p {socks} -b {PROXY_SOURCE} -u a -P b", "sh")
    listen = f"OPENSSL-LISTEN:{tls},bind=127.0.0.1,fork,verify=0,cert={site.ca},key={site.key}"
    site.start_program("tls.sh", tls, f"exec socat {listen} TCP:{proxy.split('@')[1]}", "sh")
    hosts = site.directory / "hosts"
    hosts.write_text(f"127.0.0.1 localhost\n{HOST_ADDRESS} api.corp.test\n")
    run_program("mount", "--bind", hosts, "/etc/hosts")

    named = {"server": f"https://api.corp.test:{server.port}"}
    cases = list_cases(server, proxy)
    for url in (
        f"socks5://a:b@127.0.0.1:{socks}",
        f"https://ann:top-secret@127.0.0.1:{tls}",
        f"ann:top-secret@{proxy.split('@')[1]}",
    ):
        cases.append(({"HTTPS_PROXY": url, "SSL_CERT_FILE": str(site.ca)}, named, "proxy"))
    for route, entries in [
        ("direct", f"* a,* CORP.test .corp.test *.corp.test api.corp.test:{server.port} <local>,test"),
        ("proxy", f"orp.test .api.corp.test corp.test:443 api.* *corp.test {HOST_ADDRESS}"),
    ]:
        cases += [({"HTTPS_PROXY": proxy, "NO_PROXY": entry}, named, route) for entry in entries.split()]
    expect_routes(server, cases, "kubectl", "get", "--raw=/device")
    expect_routes(server, cases, site.isthmus, "check")


def check_daemons(site: Site) -> None:
    """The registry's keys, a login and a sidecar's spans."""
    server, proxy = Imitation(site), start_tinyproxy(site)
    site.set_variables(HTTPS_PROXY=proxy, SSL_CERT_FILE=str(site.ca))
    server.start_region()
    expect_login(site, "ann", 0, "logged in")

    server.pages["/v1/traces"] = ""
    service, toml = Service("web", 80, site.region.registry.admin), f'telemetry.traces = "{site.url}/v1/traces"'
    web = site.start_proxy("eu", "web", "shop", services=[service], extra_toml=toml)
    sampled = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    eventually("the status", lambda: call(web, "http://web.shop/ready", sampled)[0], 200)
    eventually("spans arrive", lambda: any(it.path == "/v1/traces" for it in server.requests))
    direct = [it.path for it in server.requests if it.source != PROXY_SOURCE]
    expect("only the browser connects directly", direct, ["/authorization_endpoint"])

    site.set_variables(HTTPS_PROXY=proxy.replace("ann", "bob"))
    expect_refusal(lambda: site.cli("eu", "login", f"--to={site.directory}/ann"), "the proxy's scheme and password")
