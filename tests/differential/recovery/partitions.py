"""A registry node that is cut off from the others must be no worse than one that is off."""

import re
import select
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

from differential.checks import call, eventually, expect, list_findings
from differential.edge.objects import build_object
from differential.mesh import SETUP_TIMEOUT_SECONDS, Daemon, Proxy, Service, allocate_port, fetch_page, run_program
from differential.recovery.fleet import HOUR, Fleet, data_dir, group_id, listen_port

# Longer than an election, lease.ttl and lease.grace, after which the majority removes a node's leases.
LAPSE_SECONDS = 26
NOERROR, SERVFAIL = 0, 2


def read_metric(daemon: Daemon, name: str) -> float:
    return float(re.findall(rf"^{name} (.*)", fetch_page(daemon.metrics, "/metrics")[1], re.MULTILINE)[0])


def query_dns(node: Daemon) -> int:
    """Returns the response code for a mesh name."""
    name = b"".join(bytes([len(it)]) + it for it in b"pay.shop.svc.clusterset.local.".split(b"."))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(SETUP_TIMEOUT_SECONDS)
        query = bytes.fromhex("0001 0100 0001 0000 0000 0000") + name + bytes.fromhex("0001 0001")
        client.sendto(query, ("127.0.0.1", listen_port(node, "dns")))
        return client.recv(512)[3] & 15


@contextmanager
def cut_off_first_node(fleet: Fleet, directions: str, listeners: str) -> Iterator[None]:
    """Drops what the other nodes send to its listeners (`in`), and what it sends to theirs (`out`)."""
    node, *others = fleet.nodes
    links = {"in": [(it, node) for it in others], "out": [(node, it) for it in others]}
    rules = "".join(
        f"meta skgid {group_id(source.name)} tcp dport {listen_port(target, listener)} drop;"
        for direction in directions.split()
        for source, target in links[direction]
        for listener in listeners.split()
    )
    table = f"table inet cut{node.admin}"
    run_program("nft", f"{table} {{ chain output {{ type filter hook output priority 0; {rules} }}; }}")
    yield
    run_program("nft", f"delete {table}")


def start_on_first_node(fleet: Fleet, *, leads: bool) -> None:
    """`pay` and the gateway are configured with only the first node, and `web` with only the second."""
    fleet.start(3)
    fleet.turn_off(*fleet.agents)

    def has_role() -> bool:
        leader = next((it for it in fleet.nodes if read_metric(it, "isthmus_raft_is_leader")), None)
        if leader and (leader is fleet.nodes[0]) != leads:
            fleet.restart(leader)
            fleet.expect_ready("after the change of leader", leader)
            return False
        return leader is not None

    eventually("the first node has its role", has_role)
    fleet.web.config.write_text(fleet.web.config.read_text().replace(fleet.node_addresses[0], fleet.node_addresses[1]))
    for agent in fleet.agents:
        (data_dir(agent) / "nodes").unlink()
    fleet.turn_on(*fleet.agents)
    fleet.expect_service("before the fault")


def expect_no_failure(*clients: Proxy) -> None:
    statuses, deadline = [], time.monotonic() + LAPSE_SECONDS
    while time.monotonic() < deadline:
        statuses += [call(client, "http://pay.shop/")[0] for client in clients]
        time.sleep(0.2)
    expect(f"failures among {len(statuses)} calls", [it for it in statuses if it != 200], [])


def check_cut_off(fleet: Fleet, *, leads: bool, directions: str, listeners: str = "raft") -> None:
    fleet.use_real_clocks()
    start_on_first_node(fleet, leads=leads)
    node, second, _ = fleet.nodes
    with cut_off_first_node(fleet, directions, listeners):
        expect_no_failure(fleet.web)
        # The operator's first address is that of the node.
        fleet.expect_new_rules("while the node is cut off")
        # Without pre-votes it rises every few seconds. On a busy machine, a late heartbeat can let one pass.
        terms = read_term(node), read_term(second)
        assert terms[0] <= terms[1] + 3, f"the node keeps starting elections: terms {terms}"
        if listeners == "raft":
            eventually("readiness", lambda: [fetch_page(it.admin, "/ready")[0] for it in fleet.nodes], [503, 200, 200])
            eventually("DNS", lambda: [query_dns(it) for it in fleet.nodes], [SERVFAIL, NOERROR, NOERROR])
            eventually("doctor names the node", lambda: "node 1 " in str(list_findings(fleet, "node-cut-off")))
    fleet.expect_service("after the repair")
    eventually("DNS after the repair", lambda: query_dns(node), NOERROR)


def read_term(node: Daemon) -> float:
    return read_metric(node, "isthmus_raft_term")


def check_peer(fleet: Fleet) -> None:
    """The new leader must get the stream, and keep it."""
    fleet.use_real_clocks()
    start_on_first_node(fleet, leads=True)
    client = fleet.add_peer()
    with cut_off_first_node(fleet, "in out", "raft"):
        expect_no_failure(client)
        fleet.query("eu", "revoke", "workload", "eu-pay")
        eventually("the peer has the revocation", lambda: "eu-pay" in fleet.cli("us", "revoke", "list"))
        eventually("calls to a revoked workload fail", lambda: call(client, "http://pay.shop/")[0] != 200)


def check_replaced_process(fleet: Fleet) -> None:
    """A process that only finishes its streams has no lease, and must still leave the node to get a revocation."""
    fleet.use_real_clocks()
    start_on_first_node(fleet, leads=False)
    rule = {"from": [{"source": {"principals": ["cluster.local/ns/shop/sa/job"]}}]}
    fleet.apply("eu", [build_object("security.istio.io/v1", "AuthorizationPolicy", "job", {"rules": [rule]})])
    with socket.create_server(("127.0.0.1", 0)) as database:
        server = fleet.add_machine("db", services=[Service("db", 80, database.getsockname()[1], "tcp")])
        port = allocate_port()
        client = fleet.add_machine(
            "job", f'upstream = [{{listen = "127.0.0.1:{port}", service = "db.shop", port = 80}}]'
        )
        with socket.create_connection(("127.0.0.1", port)) as session:
            session.sendall(b"?")
            database.settimeout(SETUP_TIMEOUT_SECONDS)
            accepted, _ = database.accept()
            for proxy in (server, client):
                run_program(fleet.isthmus, "hot-restart", proxy.pid)

            with accepted, cut_off_first_node(fleet, "in out", "raft"):
                fleet.expect_new_rules("while the node is cut off")
                expect("the session is closed", any(select.select([session], [], [], 0)), False)
                fleet.query("eu", "revoke", "account", "shop/job")
                eventually("the session is closed", lambda: any(select.select([session], [], [], 0)))


def check_paused(fleet: Fleet) -> None:
    fleet.use_real_clocks()
    start_on_first_node(fleet, leads=True)
    fleet.nodes[0].process.send_signal(signal.SIGSTOP)
    expect_no_failure(fleet.web)
    fleet.expect_new_rules("while the node is paused")
    fleet.nodes[0].process.send_signal(signal.SIGCONT)
    expect_no_failure(fleet.web)
    fleet.expect_service("after the pause")


def check_no_majority(fleet: Fleet) -> None:
    start_on_first_node(fleet, leads=True)
    node, *others = fleet.nodes
    fleet.turn_off(*others)
    expect_no_failure(fleet.web)
    expect("readiness and DNS", (fetch_page(node.admin, "/ready")[0], query_dns(node)), (200, NOERROR))
    expect("the lease's stream is open", read_metric(fleet.pay, "isthmus_attached"), 1)

    fleet.advance(HOUR)
    eventually("a renewal", lambda: read_metric(fleet.pay, "isthmus_certificate_renewed_total") > 0)
    fleet.turn_on(*others)
    expect_no_failure(fleet.web)
    fleet.expect_service("with a majority")
