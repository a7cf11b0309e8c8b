"""What the guide starts with: an application behind an ingress in two regions, their public zone, and a resolver."""

import json

from differential.checks import eventually
from differential.edge.certificates import Authority
from differential.edge.objects import build_gateway, build_https_listener, build_object, build_route, build_rule
from differential.game_day.deployment import in_parallel
from differential.mesh import Process
from differential.region_switch.programs import SITE
from differential.region_switch.site import Site

SHOP_REGIONS = ("eu", "us")
ZONE, DNS_SERVICE, TTL = "app.example.com", "public-isthmus-dns", 5

OBJECTS = [
    build_gateway(build_https_listener("https", 443, SITE, "site")),
    build_route("web", ["https"], build_rule("/", "web")),
    # The worst case for the loss of eu: every user is there.
    build_object("isthmus.dev/v1", "FailoverPolicy", "users", {"service": DNS_SERVICE, "weights": {"eu": 100}}),
]

# The resolver follows the delegation from its own copy of the root. Its timeouts and caching are the defaults.
UNBOUND = """
server:
    interface: 0.0.0.0
    access-control: 0.0.0.0/0 allow
    do-ip6: no
    module-config: iterator
    username: ""
    chroot: ""
    pidfile: ""
    use-syslog: no
auth-zone:
    name: .
    zonefile: /etc/root.zone
    for-downstream: no
"""
ROOT_ZONE = ". 3600 IN SOA root. root. 1 3600 3600 3600 3600\n. 3600 IN NS root.\n"


def start_shop(site: Site) -> None:
    resolver = site.add_machine("resolver", "internet")
    site.add_machine("users", "internet")
    authority = Authority(site.directory / "site-root.pem")
    for machine in site.machines.values():
        machine.environment |= dict.fromkeys(("CURL_CA_BUNDLE", "SSL_CERT_FILE"), str(authority.file))

    servers = [f"ns-{it}.{ZONE}={site.address(f'{it}-registry')}" for it in SHOP_REGIONS]

    def start(region: str) -> None:
        registry = site.machines[f"{region}-registry"]
        settings = {"listen": f"{registry.address}:53", "zone": ZONE, "name_servers": servers}
        lines = [f"{key} = {json.dumps(it)}" for key, it in (settings | {"services": [f"{DNS_SERVICE}.shop"]}).items()]
        registry.run("tee", "--append", "/etc/isthmus/registry.toml", stdin="\n".join(["[public_dns]", *lines, ""]))
        site.units[registry.name, "isthmus-registry"].stop()
        site.start_installed_unit(registry, "isthmus-registry")
        objects = "\n---\n".join(map(json.dumps, OBJECTS))
        eventually("a leader", lambda: bool(registry.run("isthmus", "apply", "-f", "-", stdin=objects)))
        site.run(registry.name, f"for it in web {DNS_SERVICE}; do isthmus export $it.shop --to all --force; done")

        web, ingress = (site.add_machine(f"{region}-{role}") for role in ("web", "ingress"))
        site.join(web.name, "proxy", "shop/web", "--port", "8080", "--capture", "app")
        site.start_program_unit(web, "shop")
        authority.issue(ingress.path("/etc/isthmus/certificates/shop/site"), SITE)
        addresses = f'ingress.public_addresses=["{ingress.address}"]'
        site.join(ingress.name, "ingress", "shop/public-isthmus", "--set", addresses)

    in_parallel(start, SHOP_REGIONS)
    resolver.write("/etc/root.zone", ROOT_ZONE + site.run("eu-registry", "isthmus public-dns"))
    resolver.write("/etc/unbound.conf", UNBOUND)
    Process(site.directory / "unbound.log", *resolver.enter, "unbound", "-d", "-c", "/etc/unbound.conf")
