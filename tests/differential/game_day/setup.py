"""Sets up the inventory with the commands of the guides. No timing is changed."""

import itertools
import sys
from pathlib import Path

from differential.checks import eventually
from differential.edge.objects import Json
from differential.game_day import inventory as inv
from differential.game_day.deployment import (
    Deployment,
    config_file,
    data_directory,
    find_postgres,
    in_parallel,
    list_nodes,
)
from differential.game_day.inventory import HOSTS, Host, Program, find_agents, find_hosts
from differential.game_day.objects import GUARDED, build_region_objects
from differential.game_day.programs.calls import DATABASE_PASSWORD
from differential.game_day.systemd import Unit

TESTS = Path(__file__).parents[2]
DATABASE = "/var/lib/database"
# Its machines get files and tokens, as from configuration management. The others use `isthmus join`.
MANAGED_REGION = "ap"

# The first capability lets the user read an interpreter or a checkout in root's home directory.
PYTHON_UNIT = """
ExecStart={python} -m differential.game_day.programs.{unit} {role}
Environment=PYTHONPATH={tests} RECORD={directory} GRPC_DNS_RESOLVER=native
AmbientCapabilities=CAP_DAC_READ_SEARCH CAP_NET_BIND_SERVICE
User=app
"""
OTHER_UNITS = {
    "app": PYTHON_UNIT,
    "client": PYTHON_UNIT,
    "haproxy": """
        Type=notify
        ExecStart=haproxy -Ws -f /etc/haproxy.cfg
        ExecReload=/bin/kill -USR2 $MAINPID
        AmbientCapabilities=CAP_NET_BIND_SERVICE
        KillMode=mixed
        User=haproxy
    """,
    "postgres": """
        Type=notify
        ExecStart={postgres}/postgres -D {database} -c shared_buffers=8MB -c wal_keep_size=64MB
        RuntimeDirectory=postgresql
        KillMode=mixed
        KillSignal=SIGINT
        User=postgres
    """,
}

HAPROXY = """
global
    maxconn 200
    nbthread 1
listen front
    bind :{port}
    mode tcp
    balance roundrobin
    option redispatch 1
    timeout connect 1s
    timeout check 3s
    timeout client 1h
    timeout server 1h
    default-server check inter 1s fall 2 rise 1
"""


def set_up(site: Deployment) -> None:
    site.add_machine(HOSTS["partner"])
    in_parallel(site.add_machine, [host for host in HOSTS.values() if host.name != "partner"])
    site.publish_addresses()
    for host in HOSTS.values():
        install_units(site, host)
    start_units(site, "app")

    in_parallel(lambda region: start_region(site, region), inv.REGIONS)
    for a, b in itertools.combinations(inv.REGIONS, 2):
        join_regions(site, a, b)
    for tenant, home in (("shop", "eu"), ("news", "ap")):
        site.cli(home, f"tenants set {tenant} --namespaces {tenant} --requests-per-second 1000")
    in_parallel(lambda region: declare_services(site, region), inv.REGIONS)
    assert not (errors := site.forbid_new_path(inv.GUARDED_REGIONS)), errors

    start_primary(site, *find_hosts(inv.PRIMARY))
    in_parallel(lambda host: add_agent(site, host), find_agents())
    configure_load_balancers(site)
    start_units(site, "haproxy")
    start_standby(site, *find_hosts(inv.STANDBY))
    in_parallel(site.wait_ready, [host.daemon for host in find_agents()])
    start_units(site, "client")


def install_units(site: Deployment, host: Host) -> None:
    machine = site.machines[host.name]
    paths = {"python": sys.executable, "tests": TESTS, "postgres": find_postgres(), "database": DATABASE}
    for program in host.processes:
        if program.unit in inv.DAEMONS:
            text = (site.release.units / f"isthmus-{program.unit}.service").read_text()
            environment = machine.clock_environment
        else:
            text = OTHER_UNITS[program.unit] + "\nRestart=always\nRestartSec=1s\nStartLimitIntervalSec=0"
            text = text.format(unit=program.unit, role=host.role.name, directory=site.directory, **paths)
            environment = {}
        site.units[program] = Unit(machine, text, site.directory / f"{program}.log", environment)


def start_units(site: Deployment, name: str) -> None:
    for program, unit in site.units.items():
        if program.unit == name:
            unit.start()


def find_balancer(host: Host) -> str | None:
    return next((it.name for it in find_hosts(inv.BALANCER, host.region) if host.role is inv.GATEWAY), None)


def write_config(site: Deployment, host: Host) -> None:
    machine = site.machines[host.name]
    advertise = find_balancer(host) or machine.address
    line = f"init {host.role.daemon} --region {host.region} --zone {host.zone} --advertise {advertise}"
    machine.isthmus(*line.split(), "--to", config_file(host))
    empty_data_directory(site, host)


def empty_data_directory(site: Deployment, host: Host) -> None:
    machine = site.machines[host.name]
    machine.run("rm", "-rf", data_directory(host))
    machine.run("install", "-d", "-o", "isthmus", "-g", "isthmus", "-m", "0700", data_directory(host))


def start_region(site: Deployment, region: str) -> None:
    first, *others = find_hosts(inv.REGISTRY, region)
    write_config(site, first)
    site.machines[first.name].isthmus("registry", "init", "--config", config_file(first), user="isthmus")
    site.start(first.daemon)
    site.copy_credentials(first)

    for node in others:
        write_config(site, node)
        join_node(site, node)


def join_node(site: Deployment, node: Host) -> None:
    site.start(node.daemon, "--join", site.cli(node.region, "registry node-token"))
    eventually(f"{node.name} is a voter", lambda: site.find_node(node).get("voter"))


def join_regions(site: Deployment, a: str, b: str) -> None:
    site.cli(b, f"peer join {site.cli(a, f'peer token --for {b}')}")


def declare_services(site: Deployment, region: str) -> None:
    roles = {host.role for host in find_agents(region)}
    for role in roles:
        if len(role.services) > 1:
            site.cli(region, f"accounts set {role.account} --serves {','.join(role.services)}")
    for service in {service for role in roles for service in role.services}:
        site.cli(region, f"export {service} --to all --force")
    site.apply(region, *build_region_objects(region))


def create_token(site: Deployment, host: Host) -> str:
    namespace, account = host.role.account.split("/")
    return site.cli(host.region, f"token --namespace {namespace} --service-account {account}")


def add_agent(site: Deployment, host: Host) -> None:
    """Starts a machine's daemon with a token that works once. Does not wait."""
    machine, token = site.machines[host.name], create_token(site, host)
    id_key = "id" if host.role is inv.GATEWAY else "workload.id"
    if host.region != MANAGED_REGION and site.release.has_command("join"):
        advertise = ["--advertise", balancer] if (balancer := find_balancer(host)) else []
        machine.isthmus("join", host.role.daemon, token, "--set", f"{id_key}={host.name}", *advertise)
    else:
        write_config(site, host)
        machine.write(f"/etc/isthmus/{host.role.daemon}.token", token)
    site.configure(host, {id_key: host.name, "registry": list_nodes(host.region).split(",")} | build_settings(host))

    if host.role is inv.INGRESS:
        issue_site_certificate(site, host)
    if host.role.daemon == "proxy":
        apply_capture(site, host)
    site.units[host.daemon].start()


def build_settings(host: Host) -> Json:
    """What an operator edits in the generated file."""
    role = host.role
    if role is inv.GATEWAY:
        return {}
    if role is inv.INGRESS:
        return {"admin.ready": f"0.0.0.0:{inv.HEALTH}"}
    if role is inv.EGRESS:
        return {"egress_gateway.allowed_ranges": [f"{inv.NETWORKS[inv.INTERNET]}.0/24"]}

    services = [
        {
            "name": port.service,
            "port": port.number,
            "port_name": port.protocol if port.number == 80 else f"{port.protocol}-{port.number}",
            "protocol": port.protocol,
            "app": f"127.0.0.1:{port.app}",
            "health": {"kind": port.health} | ({"path": "/healthz"} if port.health == "http" else {}),
        }
        for port in role.ports
    ]
    return {
        "workload.namespace": role.namespace,
        "workload.service_account": role.account.split("/")[1],
        "workload.labels": {"app": role.name, "version": "v1"} | (GUARDED if inv.ADMIN_PORT in role.ports else {}),
        "outbound.capture": True,
        "service": services,
    }


def apply_capture(site: Deployment, host: Host) -> None:
    user = "postgres" if "postgres" in host.role.units else "app"
    site.machines[host.name].isthmus("capture", "apply", "--user", user)


def issue_site_certificate(site: Deployment, ingress: Host, days: tuple[int, int] = (-1, 365)) -> None:
    directory = site.machines[ingress.name].path("/etc/isthmus/certificates/shop/site")
    site.site_authority.issue(directory, inv.SITE, inv.EU_SITE, days=days)


def configure_load_balancers(site: Deployment) -> None:
    def write(balancer: Host, port: int, lines: list[str]) -> None:
        site.machines[balancer.name].write("/etc/haproxy.cfg", "\n".join([HAPROXY.format(port=port), *lines, ""]))

    for host in find_hosts(inv.BALANCER):
        gateways = find_hosts(inv.GATEWAY, host.region)
        write(host, inv.TUNNELS, [f"server {it.name} {it.name}:{inv.TUNNELS}" for it in gateways])

    servers = [f"server {it.name} {it.name}:{inv.HTTPS} port {inv.HEALTH}" for it in find_hosts(inv.INGRESS)]
    write(HOSTS["edge"], inv.HTTPS, ["option httpchk GET /healthz", *servers])


def start_primary(site: Deployment, host: Host) -> None:
    """Clients come from loopback, so it requires a password there."""
    site.machines[host.name].run("install", "-d", "-o", "postgres", "-m", "0700", DATABASE)
    site.postgres(host, "initdb", "--auth-local=peer", "--auth-host=md5", "--wal-segsize=1", "--no-sync", DATABASE)
    site.start(Program(host.name, "postgres"))
    site.sql(host, f"ALTER USER postgres PASSWORD '{DATABASE_PASSWORD}'; CREATE TABLE orders (id text)")


def start_standby(site: Deployment, host: Host) -> None:
    """It copies and follows the primary through the mesh."""
    site.machines[host.name].run("install", "-d", "-o", "postgres", "-m", "0700", DATABASE)
    source = f"--dbname=host=db.shop password={DATABASE_PASSWORD}"
    options = [source, "--write-recovery-conf", "--checkpoint=fast", "--compress=server-lz4", f"--pgdata={DATABASE}"]
    eventually("the standby's base backup", lambda: site.postgres(host, "pg_basebackup", *options), "")
    site.start(Program(host.name, "postgres"))
