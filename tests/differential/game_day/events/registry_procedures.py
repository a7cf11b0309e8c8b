"""The procedures of the guides and runbooks for registry nodes, backups and the certificate authority."""

import contextlib
import time
from collections.abc import Iterator

from differential.checks import eventually
from differential.game_day import inventory as inv
from differential.game_day import setup
from differential.game_day.deployment import CREDENTIALS, Deployment, config_file, data_directory
from differential.game_day.events import actions, faults
from differential.game_day.events.event import BRIEF, LASTING, OUTLASTS_LEASES, Steps, procedure
from differential.game_day.health import wait_for_changes
from differential.game_day.inventory import Host, find_agents, find_hosts
from differential.game_day.timeline import Loss
from differential.mesh import run_program
from differential.recovery.fleet import DAY, HOUR

NODES = FIRST, SECOND, THIRD = find_hosts(inv.REGISTRY, "eu")
NODE_NAMES = [node.name for node in NODES]
SPARE = Host("eu-spare", "eu", inv.REGISTRY)
BACKUP = "/run/eu.snapshot"


def back_up(site: Deployment, options: str = "") -> None:
    site.operator("eu").path(BACKUP).unlink(missing_ok=True)
    site.cli("eu", f"{options} registry snapshot save {BACKUP}")


def restore_on(site: Deployment, node: Host, *options: str) -> None:
    machine = site.machines[node.name]
    machine.path(BACKUP).write_bytes(site.operator("eu").path(BACKUP).read_bytes())
    setup.empty_data_directory(site, node)
    machine.isthmus("registry", "snapshot", "restore", BACKUP, "--config", config_file(node), *options, user="isthmus")
    site.start(node.daemon)


def join_empty(site: Deployment, *nodes: Host) -> None:
    for node in nodes:
        site.units[node.daemon].power_off()
        setup.empty_data_directory(site, node)
        setup.join_node(site, node)


@contextlib.contextmanager
def lost_and_restored(site: Deployment, *options: str, then: str = "status") -> Iterator[None]:
    back_up(site)
    with site.timeline.outage(Loss.CRASH, *(node.daemon for node in NODES)):
        for node in NODES:
            site.units[node.daemon].power_off()
        yield
        restore_on(site, FIRST, *options)
        site.copy_credentials(FIRST)
        site.cli("eu", f"--timeout 60s {then}")
        join_empty(site, SECOND, THIRD)


@procedure(*NODE_NAMES, is_final=True)
def restore_after_12_hours(site: Deployment) -> Steps:
    """No request may fail, and no machine gets a token."""
    with lost_and_restored(site):
        for _ in range(12):
            site.advance_clocks(HOUR)
            time.sleep(1)
        yield None


@procedure(*NODE_NAMES, is_final=True)
def restore_at_new_addresses(site: Deployment) -> Steps:
    """Machines find the nodes by name."""
    with lost_and_restored(site, "--standby", then="registry promote"):
        for node in NODES:
            actions.change_address(site, node)
        yield None


@procedure(*NODE_NAMES, is_final=True)
def restore_and_readmit(site: Deployment) -> Steps:
    """The region's certificates expire, which takes its machines out of service."""
    with site.timeline.outage(Loss.SILENCE, *(host.daemon for host in find_agents("eu"))):
        with lost_and_restored(site, then="registry readmit"):
            # In steps, so that the other regions can renew theirs.
            for _ in range(4):
                site.advance_clocks(DAY // 3)
                time.sleep(2 * BRIEF)
            yield None


@procedure(*NODE_NAMES, seconds=LASTING, is_final=True)
def restore_from_a_survivor(site: Deployment) -> Steps:
    """Afterward, the two lost nodes boot with their old disks, and a proxy restarts."""
    with site.timeline.outage(Loss.CRASH, *(node.daemon for node in NODES)):
        for node in (SECOND, THIRD):
            site.units[node.daemon].power_off()
        back_up(site, f"--local --registry {FIRST.name}:{inv.API}")
        site.units[FIRST.daemon].stop()
        restore_on(site, FIRST)
        site.copy_credentials(FIRST)
    wait_for_changes(site)

    for node in (SECOND, THIRD):
        site.units[node.daemon].start()
    time.sleep(BRIEF)
    yield from faults.kill(site, inv.HOSTS["eu-web-1"].daemon)
    join_empty(site, SECOND, THIRD)


@procedure()
def verify_a_backup(site: Deployment) -> Steps:
    back_up(site)
    site.cli("eu", f"registry snapshot verify {BACKUP}")
    yield None


@procedure(*NODE_NAMES, seconds=OUTLASTS_LEASES)
def start_a_backup_on_a_spare(site: Deployment) -> Steps:
    back_up(site)
    with actions.extra_machine(site, SPARE):
        setup.write_config(site, SPARE)
        restore_on(site, SPARE)
        yield None


@procedure(*NODE_NAMES, "us-registry", seconds=OUTLASTS_LEASES)
def boot_a_cloned_disk(site: Deployment) -> Steps:
    original, clone = inv.HOSTS["us-registry"], Host("us-clone", "us", inv.REGISTRY)
    with actions.extra_machine(site, clone):
        setup.write_config(site, clone)
        disks = [site.machines[host.name].path(data_directory(host)) for host in (original, clone)]
        with contextlib.contextmanager(faults.pause)(site, original.daemon):
            run_program("cp", "--archive", "--no-target-directory", *disks)
        site.units[clone.daemon].start()
        yield None


@procedure(*NODE_NAMES)
def replace_a_node(site: Deployment) -> Steps:
    """A spare takes a node's place, and gives it back."""
    with actions.extra_machine(site, SPARE), site.timeline.outage(Loss.PLANNED, SECOND.daemon):
        setup.write_config(site, SPARE)
        setup.join_node(site, SPARE)
        site.cli("eu", f"registry remove-node {site.find_node(SECOND)['id']}")
        yield None
        join_empty(site, SECOND)
        site.cli("eu", f"registry remove-node {site.find_node(SPARE)['id']}")


@procedure(*NODE_NAMES)
def start_a_damaged_node(site: Deployment) -> Steps:
    with actions.turned_off(site, THIRD.daemon):
        site.machines[THIRD.name].run("sh", "-c", f"rm {data_directory(THIRD)}/raft/log/*.log")
    yield None


@procedure(*NODE_NAMES, is_final=True)
def move_all_nodes(site: Deployment) -> Steps:
    with site.timeline.outage(Loss.CRASH, *(node.daemon for node in NODES)):
        for node in NODES:
            site.units[node.daemon].stop()
        for node in NODES:
            actions.change_address(site, node)
            site.units[node.daemon].start()
        yield None
        addresses = " ".join(f"{site.machines[name].address}:{inv.API}" for name in NODE_NAMES)
        eventually("all nodes have started", lambda: bool(site.cli("eu", f"registry readdress {addresses}")))


@procedure(*NODE_NAMES, seconds=OUTLASTS_LEASES)
def regain_the_quorum(site: Deployment) -> Steps:
    with actions.turned_off(site, FIRST.daemon, SECOND.daemon):
        yield None


@procedure(*NODE_NAMES, seconds=LASTING)
def restart_the_leader_on_a_full_disk(site: Deployment) -> Steps:
    leader = next(node for node in NODES if site.find_node(node).get("leader"))
    with contextlib.contextmanager(faults.fill_disk)(site, leader.daemon):
        site.units[leader.daemon].stop()
        site.units[leader.daemon].start()
        yield None


def finish_rotation(site: Deployment) -> None:
    """Lets time pass until the new root signs, and then until all certificates were renewed."""

    def read_stage() -> object:
        site.copy_credentials(FIRST)
        return site.query("eu", "ca status")["stage"]

    for stage in ("published", "signing"):
        eventually("the rotation's stage", read_stage, stage)
        time.sleep(2 * BRIEF)
        site.advance_clocks(HOUR * 6 // 10)
    time.sleep(2 * BRIEF)
    site.copy_credentials(FIRST)


@procedure(*NODE_NAMES, is_final=True)
def rotate_the_authority(site: Deployment) -> Steps:
    site.cli("eu", "ca rotate")
    finish_rotation(site)
    yield None


@procedure(*NODE_NAMES, is_final=True)
def move_under_an_external_ca(site: Deployment) -> Steps:
    operator = site.operator("eu")
    operator.write("/run/eu.csr", site.cli("eu", "ca request"))
    for line in (
        "req -x509 -nodes -newkey rsa:2048 -subj /CN=Company -days 3650 -out root.pem -keyout root.key",
        "x509 -req -in eu.csr -copy_extensions copy -days 365 -CA root.pem -CAkey root.key -out eu.pem",
    ):
        operator.run("env", "--chdir=/run", "openssl", *line.split())
    site.cli("eu", "ca import --chain /run/eu.pem --root /run/root.pem")
    finish_rotation(site)
    yield None


@procedure(*NODE_NAMES, is_final=True)
def revoke_the_shared_administrator(site: Deployment) -> Steps:
    certificate = site.machines[FIRST.name].path(f"{CREDENTIALS}/svid.pem")
    stolen = certificate.read_text()
    site.cli("eu", "operators add rescue --role administer --to /run/rescue")
    site.cli("eu", "--credentials /run/rescue revoke operator shared-admin --keep-added")
    eventually("the node has new credentials", lambda: certificate.read_text() != stolen)
    yield None
    site.copy_credentials(FIRST)
