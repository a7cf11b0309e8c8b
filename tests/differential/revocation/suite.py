"""The checks. `connections` also measures the time from the start of `isthmus revoke` until the last one is closed."""

import argparse
import re
import shutil
import subprocess
import time
import tomllib
from functools import partial
from pathlib import Path

from differential.checks import select_checks
from differential.edge.objects import GATEWAY, build_gateway, build_object, build_route, build_rule
from differential.mesh import HOST_ADDRESS, SetupError, allocate_port, wait_until
from differential.revocation.site import REGIONS, Site, expect_open, expect_refused, open_streams, stop
from differential.revocation.streams import Stream, dial, open_http, open_mutual_tls, request_events
from differential.servers import BackgroundServer, HttpHandler


def count_connections(port: int) -> int:
    return len(subprocess.check_output(["ss", "-Htn", "state", "established", f"sport = :{port}"]).splitlines())


def check_connections(site: Site) -> None:
    """`web` is both a client and a server of a workload in each region."""
    svid, names = site.directory / "svid", ("pay", "cart", "stock")
    others = [site.start(region, name, "web", "pay") for region, name in zip(REGIONS, names, strict=True)]
    web = site.start("eu", "web", *names, extra_toml=f'spiffe.directory = "{svid}"')
    streams = [stream for name in names for stream in open_streams(web, name)]
    streams += [stream for other in others for stream in open_streams(other, "web")]
    for protocol in ("http/1.1", "h2"):
        streams.append(Stream(f"direct {protocol}", partial(open_mutual_tls, others[0].inbound, svid, protocol)))
    unrelated = open_streams(others[1], "pay")

    site.run("revoke workload eu-wbe", 'did you mean "eu-web"', code=3)
    site.run("revoke workload eu-web", "not found", code=3, region="us")
    endpoint = re.findall(r"ep-\w+", site.run("endpoints web.shop"))[0]
    for subject, typed in {"workload eu-web": f"workload {endpoint}", "account shop/web": "account shop/web"}.items():
        expect_open(streams)
        began = time.monotonic()
        site.run(f"revoke {typed} --reason stolen", f"{subject} is revoked", "confirmed")
        expect_refused(streams)
        seconds = max(stream.closed_at or 0 for stream in streams) - began
        print(f"revoke {subject}: {len(streams)} connections closed in three regions after {seconds:.2f} s")
        ports = [site.applications[kind] for kind in ("http", "websocket", "tcp")]
        wait_until("applications keep only the unrelated streams", partial(has_one_connection_each, ports))
        assert str(web.inbound) not in site.run("endpoints web.shop --output json")
        site.run("revoke list", subject.split()[1], region="ap")
        wait_for_event(site, subject, "revoked: stolen")
        site.run(f"revoke {subject} --undo", "valid again")
        for stream in streams:
            stream.reopen()
        wait_for_event(site, subject, "no longer revoked")
    expect_open(unrelated)
    assert 'to="revoked: stolen"' in site.regions["eu"].registry.log.read_text()


def wait_for_event(site: Site, subject: str, text: str) -> None:
    """Events come from comparing the catalog once a second, so a change that is undone sooner has none."""
    line = re.compile(f"{subject.replace(' ', '/')} +{text}")
    wait_until(f"{subject} has the event {text!r}", lambda: bool(line.search(site.run("events"))))


def has_one_connection_each(ports: list[int]) -> bool:
    return all(count_connections(port) == 1 for port in ports)


def check_operators(site: Site) -> None:
    site.run("tenants set acme --namespaces acme")
    site.run("operators add alice --role administer")
    site.run("operators add bob --role administer", operator="alice")
    site.run("operators add carol --role operate --tenant acme", operator="bob")
    assert "revoked" not in site.run("events", operator="carol")
    token = site.run("peer token --for us", operator="bob").split()[0]

    site.run("revoke operator alcie", 'did you mean "alice"', code=3)
    site.run("revoke operator alice", "is you", code=4, operator="alice")
    site.run("revoke operator alice", "added you", code=4, operator="bob")
    site.run("revoke operator alice", code=4, operator="carol")
    site.run("revoke operator operator --force", "name no operator", code=2)
    site.run("revoke account isthmus-system/operator --force", "locking", code=2)
    site.run("revoke workload eu-gateway --force", "is a gateway", code=2)
    site.run("revoke account isthmus-system/gateway", "system account", code=4)

    site.run("revoke operator alice", "operator carol is revoked")
    for name in ("alice", "bob", "carol"):
        site.run("services", f"operator {name} is revoked", code=4, operator=name)
    site.run(f"peer join {token}", "unknown", code=4, region="us")
    shutil.rmtree(site.directory / "alice")
    site.run("operators add alice --role read", "is revoked", code=4)
    site.run("revoke operator bob --undo")
    site.run("revoke list", "revoked with operator alice", operator="bob")
    site.run("revoke operator bob --undo", code=3)


def check_theft(site: Site) -> None:
    """Follows docs/guides/stolen-credentials.md."""
    run = partial(site.run, region="af")
    node = site.start_region("af").registry
    site.peer("af", "us")
    site.start("us", "bank")
    svid = site.directory / "teller-svid"
    streams = open_streams(site.start("af", "teller", "bank", extra_toml=f'spiffe.directory = "{svid}"'), "bank")
    first_svid = (svid / "svid.pem").read_text()
    own = site.directory / node.name / "operator"

    run("operators add rescue --role administer")
    run("operators add shared-admin-7 --role administer", "reserved", code=2)
    for name in ("shared-admin-1", "shared-admin-2"):
        shutil.copytree(own, site.directory / name)
        run(f"operators add friend-of-{name} --role administer", operator=name)
        token = run("peer token --for ap", operator=f"friend-of-{name}").split()[0]
        run("revoke operator shared-admin", "is you", code=4)
        run("revoke operator shared-admin --keep-added", f"{name} is revoked", f"friend-of-{name}", operator="rescue")
        run("registry snapshot save stolen.snapshot", f"{name} is revoked", code=4, operator=name)
        run(f"peer join {token}", "unknown", code=4, region="ap")
        run(f"revoke operator {name} --undo", "cannot be undone", code=4, operator="rescue")
        wait_until("the node has new credentials", partial(has_working_credentials, site, "af"))
    run("revoke operator shared-admin-2", "friend-of-shared-admin-2 is revoked")

    # The proxy still has a certificate for an hour.
    timing = 'certificates.lifetime = "1m"\nrotation = {publish_wait = "10s", withdraw_wait = "1m"}'
    node.config.write_text(node.config.read_text() + timing)
    site.restart(node)
    # `rescue` now stands for any certificate that the old key signed.
    run("ca rotate")
    wait_until("the new root signs", lambda: "SignWithNew" in node.log.read_text())
    both_roots = (own / "bundle.pem").read_text()
    wait_until("the application's certificate is renewed", lambda: (svid / "svid.pem").read_text() != first_svid)
    assert "Withdraw" not in node.log.read_text()
    wait_until("the old root is withdrawn", lambda: (own / "bundle.pem").read_text().count("BEGIN") == 1)
    run("services", "replace bundle.pem", code=5, operator="rescue")
    (site.directory / "rescue/bundle.pem").write_text(both_roots)
    run("registry snapshot save stolen.snapshot", code=5, operator="rescue")
    run("ca status", "1 anchor")
    for stream in streams:
        stream.reopen()


def has_working_credentials(site: Site, region: str) -> bool:
    return not site.try_cli(region, "services").returncode


def check_edge(site: Site) -> None:
    port = allocate_port()
    outside = BackgroundServer(HttpHandler, HOST_ADDRESS)
    policy = {"default": "allow", "gateway": "egress-gateway.isthmus-egress"}
    objects = [
        build_gateway({"name": "http", "port": port, "protocol": "HTTP"}),
        build_route("blog", ["http"], build_rule("/", "blog")),
        build_object("isthmus.dev/v1", "EgressPolicy", "default", policy),
    ]
    blog = site.start("eu", "blog")
    site.apply("eu", objects)
    site.start_ingress("eu", GATEWAY, "shop", f'ingress.gateway = "{GATEWAY}"')
    site.start_egress_gateway("eu", "isthmus-egress", f'egress_gateway.allowed_ranges = ["{HOST_ADDRESS}/32"]')
    ingress = Stream("ingress", partial(open_http, port))
    egress = Stream(
        "egress", lambda: request_events(dial(blog.outbound), f"http://{HOST_ADDRESS}:{outside.server_port}")
    )
    for name, streams in {"blog": [ingress, egress], GATEWAY: [ingress], "egress-gateway": [egress]}.items():
        expect_open([ingress, egress])
        site.run(f"revoke workload eu-{name}")
        expect_refused(streams)
        site.run(f"revoke workload eu-{name} --undo")
        for stream in streams:
            stream.reopen()


def check_outages(site: Site) -> None:
    """A partition, restarts, and the restore of a snapshot that predates the revocation."""
    eu, us = site.regions["eu"].registry, site.regions["us"].registry
    server = site.start("us", "ledger")
    streams = open_streams(site.start("eu", "job", "ledger"), "ledger")
    site.run("registry snapshot save before.snapshot")

    ports = [tomllib.loads(node.config.read_text())["listen"]["federation"].split(":")[1] for node in (eu, us)]
    rule = f"type filter hook input priority 0; tcp dport {{ {', '.join(ports)} }} reject with tcp reset;"
    subprocess.run(["nft", f"table inet cut {{ chain input {{ {rule} }}; }}"], check=True)
    site.run("revoke workload eu-job", "region us is disconnected", code=1)
    site.run("doctor --output json", "revocation-not-enforced", code=1)
    expect_open(streams)
    site.restart(eu)
    subprocess.run(["nft", "delete table inet cut"], check=True)
    expect_refused(streams)

    stop(us)
    site.restart(server)
    open_streams(site.start("eu", "audit", "ledger"), "ledger")
    expect_refused(streams)
    site.restart(us)

    stop(eu)
    shutil.rmtree(site.directory / eu.name)
    site.run(f"registry snapshot restore before.snapshot --config {eu.config}", "revocations")
    site.restart(eu)
    wait_until("the loss is reported", lambda: "region us reports" in site.cli("eu", "revoke", "list"))
    site.run("doctor", "revoke workload eu-job --force", code=1)
    expect_refused(streams)
    wait_until("all peers are back", lambda: site.cli("eu", "peer", "list").split().count("connected") >= 2)
    site.run("revoke workload eu-job --force")
    site.run("revoke workload eu-job --undo")
    for stream in streams:
        stream.reopen()


def check_upgrade(site: Site) -> None:
    """An older proxy and an older peer are reported, and learn of the revocation when they are upgraded."""
    current = site.isthmus
    if not site.previous:
        raise SetupError("upgrade needs --previous")
    site.isthmus = site.previous
    peer, server = site.start_region("sa").registry, site.start("eu", "old")
    site.isthmus = current
    site.peer("eu", "sa")
    streams = open_streams(site.start("eu", "batch", "old"), "old")
    site.run("revoke workload eu-batch", "proxy/eu-old runs an older", "region sa runs an older", code=1)
    site.run("doctor", "proxy/eu-old, region sa: runs an older", code=1)
    unrelated = open_streams(site.start("eu", "report", "old"), "old")
    for daemon in (peer, server):
        site.restart(daemon)
    wait_until("sa has it", lambda: "eu-batch" in site.cli("sa", "revoke", "list"))
    wait_until("no gap is left", lambda: "warning" not in site.cli("eu", "revoke", "list"))
    for stream in unrelated:
        stream.reopen()
    expect_refused(streams)


CHECKS = {
    "connections": check_connections,
    "operators": check_operators,
    "theft": check_theft,
    "edge": check_edge,
    "outages": check_outages,
    "upgrade": check_upgrade,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--previous", type=lambda path: Path(path).absolute(), help="an older binary, for `upgrade`")
    parser.set_defaults(only="connections,operators")
    parser.epilog = f"--only takes a list of: {', '.join(CHECKS)}"


def run(args: argparse.Namespace) -> int:
    names = select_checks(args.only, {"all": CHECKS})
    with Site(args.isthmus, args.directory) as site:
        site.set_up(args.previous)
        for name in filter(names.__contains__, CHECKS):
            CHECKS[name](site)
            site.check_alive()
            print(f"ok: {name}", flush=True)
    return 0
