"""Redis with Sentinel under STRICT: its members dial each other by name and by the addresses that they learn."""

from differential.kubernetes.api import build_path
from differential.kubernetes.manifests import STRICT, build_stateful_set, build_template
from differential.kubernetes.namespace import MESHED, PLAIN, Namespace, poll

MEMBERS = ("redis-0", "redis-1")
SENTINELS = ("sentinel-0", "sentinel-1", "sentinel-2")
# Nothing announces an address, so Sentinel finds the replica by the client address that the primary sees.
REDIS = """cd /tmp
until test -e start; do sleep 0.2; done
test $HOSTNAME = redis-0 || primary="--replicaof redis-0.redis.%s.svc.cluster.local 6379"
exec redis-server --protected-mode no --save '' --repl-diskless-sync-delay 0 $primary
"""
SENTINEL = """cd /tmp
until test -e start; do sleep 0.2; done
exec redis-server sentinel.conf --sentinel
"""
# The delay is shortened once the primary is gone, so that a busy machine cannot cause the failover.
SENTINEL_CONFIG = """sentinel monitor main %s 6379 2
sentinel down-after-milliseconds main 600000
sentinel failover-timeout main 5000
"""


def create_members(space: Namespace) -> None:
    space.create(STRICT)
    for name, port, script, pods in (
        ("redis", 6379, REDIS % space.name, MEMBERS),
        ("sentinel", 26379, SENTINEL, SENTINELS),
    ):
        space.add_service(name, clusterIP="None", ports=[{"name": "tcp", "port": port}])
        container = {"command": ["sh", "-c", script], "ports": [{"containerPort": port}]}
        template = build_template({"app": name}, probe=None, container=container)
        space.create(build_stateful_set(name, len(pods), template))
    space.add_clients()


def fail_over(space: Namespace) -> None:
    def redis(pod: str, command: str) -> str:
        return space.execute(pod, "redis-cli", *command.split())

    def expect(step: str, pod: str, command: str, text: str) -> bool:
        space.get_pod(pod)
        if not poll(space.timeout * 2, lambda: text in redis(pod, command)):
            space.report(step, f"{pod}: redis-cli {command}\nexpected: {text!r}\ngot: {redis(pod, command)[:600]!r}")
        return space.is_same

    create_members(space)
    primary, replica = (space.get_pod(name).address for name in MEMBERS)
    space.execute("redis-0", "touch", "/tmp/start")
    space.wait_until("the primary runs", lambda: "OK" in redis("redis-0", "set before 1"))
    # The replica starts later, so that it cannot keep a connection from before the policy.
    space.wait_until("STRICT applies", lambda: "PONG" not in redis(PLAIN, f"-h {primary} ping"))
    space.execute("redis-1", "touch", "/tmp/start")
    if not (
        expect("replication", "redis-1", "get before", "1\n")
        and expect("the replica's address", "redis-0", "info replication", f"ip={replica},")
    ):
        return
    for pod in SENTINELS:
        space.execute(pod, "sh", "-c", f"echo '{SENTINEL_CONFIG % primary}' >/tmp/sentinel.conf; touch /tmp/start")
    for pod in SENTINELS:
        if not (
            expect("Sentinels find each other", pod, "-p 26379 sentinel ckquorum main", "OK 3 usable")
            and expect("Sentinel finds the replica", pod, "-p 26379 sentinel replicas main", "master-link-status\nok")
        ):
            return
    # The replacement pod waits for /tmp/start, so the primary stays down.
    space.cluster.api.request("DELETE", build_path("Pod", space.name, "redis-0"), {"gracePeriodSeconds": 0})
    for pod in SENTINELS:
        expect("Sentinel takes a setting", pod, "-p 26379 sentinel set main down-after-milliseconds 2000", "OK")
    if expect("failover", MESHED, "-h sentinel -p 26379 sentinel get-master-addr-by-name main", f"{replica}\n"):
        expect("the new primary takes writes", MESHED, f"-h {replica} incr before", "2\n")
