"""Registries that are restored, copied or moved while their machines run."""

import shutil
import signal
import time
from pathlib import Path

from differential.checks import call, eventually, expect, expect_refusal, list_findings
from differential.edge.objects import build_object
from differential.mesh import Service, run_program, try_program
from differential.recovery.fleet import DAY, HOUR, Fleet, data_dir, group_id
from differential.recovery.restore_lab import RestoreLab, api_address, expect_exit, move_node, read_config

# Proxies and peers dial again within 5 s.
REDIAL_SECONDS = 7


def check_night(fleet: Fleet) -> None:
    lab = RestoreLab(fleet, moves_clocks=True)
    lab.outdate_snapshot()
    with lab.without_failures():
        fleet.turn_off(*fleet.nodes)
        fleet.advance(12 * HOUR)
        fleet.expect_ready("in the morning", *fleet.agents)
        time.sleep(REDIAL_SECONDS)
        lab.restore(fleet.nodes[0])
        lab.expect_recovered()
    expect("findings", list_findings(fleet, "restore-pending"), [])


def check_verify(fleet: Fleet) -> None:
    fleet.use_real_clocks()
    fleet.start_region("eu", registry_toml='trust_domain = "eu.example"')
    file = fleet.directory / "snapshot"
    saved = fleet.query("eu", "registry", "snapshot", "save", str(file))
    fleet.turn_off(*fleet.daemons)
    expect("the summary", fleet.query("eu", "registry", "snapshot", "verify", str(file)), saved)
    file.write_bytes(file.read_bytes()[:-20])
    expect_refusal(lambda: fleet.cli("eu", "registry", "snapshot", "verify", str(file)), "damaged")


def check_copy(fleet: Fleet, advertises_original: bool) -> None:
    """The copy starts while the original restarts, and both restart again later."""
    lab = RestoreLab(fleet)
    lab.outdate_snapshot()
    node = fleet.nodes[0]
    copy = lab.add_spare(node, advertises_original=advertises_original)
    on_copy = ("--registry", api_address(copy))
    with lab.without_failures():
        fleet.turn_off(node)
        lab.restore(copy)
        time.sleep(REDIAL_SECONDS)
        fleet.turn_on(node)
        for region in ("eu", "us"):
            lab.expect_finding(region, "registry-copy", api_address(node if advertises_original else copy))
        lab.expect_finding("eu", "restore-pending", "standby", *on_copy)
        expect_refusal(lambda: fleet.cli("eu", *on_copy, "registry", "promote"), "original registry runs")

        fleet.turn_off(node)
        fleet.turn_on(copy, lab.peer)
        time.sleep(REDIAL_SECONDS)
        fleet.turn_on(node)
        fleet.expect_ready("after its restart", node)
        lab.expect_recovered()


def check_rehearsal(fleet: Fleet) -> None:
    """The copy is promoted behind a firewall, which is lifted later."""
    lab = RestoreLab(fleet)
    lab.outdate_snapshot()
    copy = lab.add_spare(fleet.nodes[0])
    on_copy, table = ("--registry", api_address(copy)), "inet rehearsal"
    rule = f"meta skgid {group_id(copy.name)} tcp flags syn / syn,ack drop"
    with lab.without_failures():
        run_program("nft", f"table {table} {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}")
        lab.restore(copy)
        fleet.cli("eu", *on_copy, "registry", "promote")
        eventually("the copy has taken over", lambda: "to: Importing" in copy.log.read_text())

        run_program("nft", f"delete table {table}")
        lab.expect_finding("eu", "restore-pending", "standby", *on_copy)
        lab.expect_finding("eu", "registry-copy", api_address(copy))
        lab.expect_recovered()


def check_withdrawn_grant(fleet: Fleet) -> None:
    """A machine that was off still has its receipt."""
    lab = RestoreLab(fleet)
    store = fleet.add_machine("store", services=[Service("cart", 80, fleet.application.port)])
    fleet.turn_off(store, *fleet.nodes)
    lab.restore(fleet.nodes[0])
    lab.expect_recovered()

    fleet.turn_on(store)
    eventually("the registry refuses it", lambda: "may not serve cart.shop" in store.log.read_text())
    assert "cart" not in fleet.cli("eu", "accounts")


def check_only_node_goes_back(fleet: Fleet) -> None:
    """The node reuses the revisions that it has lost before the proxy returns."""
    fleet.start()
    node, older = fleet.nodes[0], fleet.directory / "older"
    fleet.turn_off(node)
    shutil.copytree(data_dir(node), older)
    fleet.turn_on(node)
    fleet.expect_service("after the copy")
    for _ in range(5):
        fleet.expect_new_rules("before the rollback")

    fleet.pay.process.send_signal(signal.SIGSTOP)
    fleet.turn_off(node)
    shutil.rmtree(data_dir(node))
    older.rename(data_dir(node))
    fleet.turn_on(node)
    fleet.expect_ready("from the older disk", node)
    route = {"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay"}}]}]}
    fleet.apply("eu", [build_object("networking.istio.io/v1", "VirtualService", "pay", route)])
    fleet.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "pay", {})])
    for number in range(30):
        fleet.export("eu", f"other-{number}.shop")

    fleet.pay.process.send_signal(signal.SIGCONT)
    client = fleet.add_machine("client")
    eventually("a path that only the lost policy allows", lambda: call(client, "http://pay.shop/direct")[0], 403)


def check_clone(fleet: Fleet, nodes: int) -> None:
    lab = RestoreLab(fleet, nodes)
    node = fleet.nodes[0]
    moved, unchanged = clones = [lab.add_spare(node, advertises_original=it) for it in (False, True)]
    node.process.send_signal(signal.SIGSTOP)
    for clone in clones:
        shutil.copytree(data_dir(node), data_dir(clone))
    node.process.send_signal(signal.SIGCONT)
    lab.outdate_snapshot()

    with lab.without_failures():
        fleet.turn_on(moved)
        expect_exit(moved, "clone of node 1")
        lab.expect_finding("eu", "registry-copy", api_address(moved))

        fleet.turn_off(node)
        fleet.turn_on(*clones)
        expect_exit(moved, "clone of node 1")
        time.sleep(REDIAL_SECONDS)
        fleet.turn_on(node)
        expect_exit(unchanged, "clone of node 1")
        fleet.expect_ready("after its restart", node)
        lab.expect_recovered()


def check_lost_nodes_return(fleet: Fleet) -> None:
    """They return while the restored node is off, so machines and the peer must remember that they were replaced."""
    lab = RestoreLab(fleet, 3)
    survivor, *lost = fleet.nodes
    fleet.turn_off(*fleet.nodes)
    lab.restore(survivor)
    fleet.use_nodes(survivor)
    lab.outdate_snapshot()
    with lab.without_failures():
        lab.expect_recovered()
        time.sleep(REDIAL_SECONDS)

    fleet.turn_off(survivor)
    fleet.use_nodes(survivor, *lost)
    lab.repoint_machines()
    fleet.turn_on(lab.peer)
    with lab.without_failures():
        fleet.turn_on(*lost)
        fleet.expect_ready("as a majority", *lost)
        time.sleep(2 * REDIAL_SECONDS)
        fleet.turn_on(survivor)
        for node in lost:
            expect_exit(node, "replaced this node's data")
        lab.expect_finding("eu", "registry-copy", api_address(lost[0]))
        lab.expect_recovered()


def check_restored_twice(fleet: Fleet) -> None:
    """The second restore happens earlier by the clock. Then the disk of the first returns in its place."""
    lab = RestoreLab(fleet, moves_clocks=True)
    node, first, second = fleet.nodes[0], fleet.directory / "first", fleet.directory / "second"
    fleet.turn_off(node)
    fleet.advance(HOUR // 6)
    lab.restore(node)
    lab.expect_recovered()
    fleet.turn_off(node)
    data_dir(node).rename(first)

    fleet.advance(-HOUR // 6)
    lab.restore(node)
    lab.outdate_snapshot()
    lab.expect_recovered()

    with lab.without_failures():
        for directory, aside in ((first, second), (second, first)):
            fleet.turn_off(node)
            data_dir(node).rename(aside)
            directory.rename(data_dir(node))
            fleet.turn_on(node)
            fleet.expect_ready(f"from {directory.name}", node)
            time.sleep(REDIAL_SECONDS)
        lab.expect_recovered()


def check_readmit(fleet: Fleet) -> None:
    lab = RestoreLab(fleet, moves_clocks=True)
    lab.outdate_snapshot()
    stolen = fleet.add_machine("stolen")
    fleet.turn_off(stolen)
    fleet.cli("eu", "revoke", "workload", "eu-stolen", "--force")
    fleet.turn_off(*fleet.nodes)
    fleet.advance(3 * DAY)
    lab.restore(fleet.nodes[0])
    expect_refusal(lambda: fleet.cli("eu", "registry", "readmit"), "isthmus revoke workload eu-stolen")
    lab.expect_finding("eu", "machine-locked-out", "isthmus registry readmit")
    lab.expect_finding("eu", "revocation-not-enforced", "eu-stolen")

    fleet.query("eu", "revoke", "workload", "eu-stolen", "--force")
    assert "cannot know what was revoked" in fleet.cli("eu", "registry", "readmit")
    fleet.expect_renewed("after the command", *fleet.agents)
    lab.expect_recovered()
    eventually("a service granted after the snapshot", lambda: call(fleet.web, "http://cart.shop/")[0], 200)
    fleet.turn_on(stolen)
    expect_exit(stolen, "revoked")

    fleet.turn_off(lab.peer)
    eventually("a warning", lambda: "region us is not connected" in fleet.cli("eu", "registry", "readmit"))


def copy_credentials(fleet: Fleet) -> None:
    """Continues as an operator on another machine, whose files no node updates."""
    fleet.credentials = Path(shutil.copytree(fleet.credentials, fleet.directory / "laptop"))


def expect_followed(lab: RestoreLab) -> None:
    fleet = lab.fleet
    addresses = sorted(read_config(it)["listen"]["federation"] for it in fleet.nodes)
    eventually("the peer's addresses", lambda: fleet.query("us", "peer", "list")["peers"][0]["addresses"], addresses)
    lab.expect_recovered()
    environment = fleet.cli_environment("eu")
    del environment["ISTHMUS_REGISTRY"]
    run_program(fleet.isthmus, "status", env=environment)
    assert "if it has moved" in try_program(fleet.isthmus, "--output", "json", "doctor", env=environment).stdout
    (fleet.credentials / "registry").write_text("\n".join(fleet.node_addresses))
    assert "registry at" not in try_program(fleet.isthmus, "doctor", env=environment).stdout
    expect("findings", list_findings(fleet, "restore-pending") + list_findings(fleet, "registry-moved"), [])


def check_new_address(fleet: Fleet, is_standby: bool) -> None:
    lab = RestoreLab(fleet)
    lab.outdate_snapshot()
    copy_credentials(fleet)
    spare = lab.add_spare(fleet.nodes[0])
    with lab.without_failures():
        fleet.turn_off(*fleet.nodes)
        lab.restore(spare, *["--standby"] * is_standby)
        fleet.use_nodes(spare)
        lab.expect_finding("eu", "restore-pending", "add the new addresses")
        time.sleep(REDIAL_SECONDS)

    lab.repoint_machines()
    with lab.without_failures():
        if is_standby:
            fleet.cli("eu", "registry", "promote")
        expect_followed(lab)


def check_all_moved(fleet: Fleet, nodes: int) -> None:
    lab = RestoreLab(fleet, nodes)
    copy_credentials(fleet)
    with lab.without_failures():
        fleet.turn_off(*fleet.nodes)
        for node in fleet.nodes:
            move_node(node)
        fleet.use_nodes(*fleet.nodes)
        fleet.turn_on(*fleet.nodes)
        lab.expect_finding("eu", "registry-moved", "add the new addresses")
        time.sleep(REDIAL_SECONDS)

    lab.repoint_machines()
    with lab.without_failures():
        if nodes > 1:
            lab.expect_finding("eu", "no-quorum", "isthmus registry readdress")
            expect_refusal(
                lambda: fleet.cli("eu", "registry", "readdress", *fleet.node_addresses * 2), "each node once"
            )
            fleet.cli("eu", "registry", "readdress", *fleet.node_addresses)
        expect_followed(lab)
        fleet.turn_off(*fleet.nodes)
        fleet.turn_on(*fleet.nodes)
        fleet.expect_ready("after another restart", *fleet.nodes)
