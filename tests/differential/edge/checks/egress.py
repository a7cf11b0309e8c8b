"""Calls to servers outside the mesh, which listen on addresses of the run's own namespace."""

from differential.checks import expect
from differential.edge.checks.applications import DescribingServer
from differential.edge.checks.site import Response, Site
from differential.edge.lab import INTRANET, INTRANET_ADDRESS, PARTNER, PARTNER_ADDRESS, STRANGER
from differential.edge.objects import build_object
from differential.mesh import wait_until

CLIENT_NAMESPACE, GATEWAY_NAMESPACE = "billing", "isthmus-egress"


def check_egress_gateway(site: Site) -> None:
    lab = site.lab
    partner, intranet = DescribingServer(PARTNER_ADDRESS), DescribingServer(INTRANET_ADDRESS)
    secure = DescribingServer(PARTNER_ADDRESS, lab.authority.issue(lab.directory / "partner", PARTNER))
    spec = {"default": "deny", "allow": [PARTNER, INTRANET], "gateway": f"egress-gateway.{GATEWAY_NAMESPACE}"}
    policy = build_object("isthmus.dev/v1", "EgressPolicy", "default", spec)
    policy["metadata"]["namespace"] = CLIENT_NAMESPACE
    lab.apply("eu", [policy])
    client = lab.start_proxy("eu", "invoices", CLIENT_NAMESPACE)
    proxy = ["--proxy", f"http://127.0.0.1:{client.outbound}"]
    plain_url, secure_url = f"http://{PARTNER}:{partner.port}", f"https://{PARTNER}:{secure.port}"

    def expect_tunnel_status(response: Response, status: int) -> None:
        expect(f"{response.command}: status of CONNECT", response.facts["http_connect"], status)

    def expect_failure_without_gateway() -> None:
        # The servers are reachable, so a direct call would succeed.
        site.curl(f"{plain_url}/down", *proxy).expect_status(502)
        expect_tunnel_status(site.curl(f"{secure_url}/down", *proxy), 502)

    expect_failure_without_gateway()
    settings = f'egress_gateway.allowed_ranges = ["{PARTNER_ADDRESS}/32"]'
    gateway = lab.start_egress_gateway("eu", GATEWAY_NAMESPACE, settings)
    site.wait_for_status(200, f"{plain_url}/allowed", *proxy)
    site.curl(f"{secure_url}/allowed", *proxy).expect_status(200)

    # The policy does not list the first host. It lists the second, whose address is private.
    for url in (f"http://{STRANGER}:{partner.port}/refused", f"http://{INTRANET}:{intranet.port}/refused"):
        site.curl(url, *proxy).expect_status(403)
        expect_tunnel_status(site.curl(url, *proxy, "--proxytunnel"), 403)

    def is_logged(*words: str) -> bool:
        lines = gateway.log.read_text().splitlines()
        return any(all(word in line for word in (f"/ns/{CLIENT_NAMESPACE}/sa/invoices", *words)) for line in lines)

    wait_until("the gateway logs the allowed call", lambda: is_logged(PARTNER, str(secure.port), "connected"))
    wait_until("the gateway logs the refused call", lambda: is_logged(INTRANET, "denied"))

    lab.kill(gateway)
    expect_failure_without_gateway()
    arrived = [set(server.targets) for server in (partner, secure, intranet)]
    expect("requests that arrived", arrived, [{"/allowed"}, {"/allowed"}, set()])
