"""Redis with a Sentinel in each region, set up as in the guides on clustered stores and on one writer."""

import shutil

from differential.checks import eventually
from differential.game_day.deployment import in_parallel
from differential.game_day.inventory import REGIONS
from differential.mesh import format_toml
from differential.region_switch.site import TESTS, Site

GUIDE = TESTS.parent / "docs/guides/single-writer.md"


def build_role_check(member: str) -> dict[str, object]:
    script = GUIDE.read_text().split("### Redis")[1].split("```")[1].removeprefix("sh\n").replace("$MEMBER", member)
    command = ["sh", "-c", script]
    return {"kind": "exec", "command": command, "interval": "500ms", "timeout": "3s", "unhealthy_after": 1}


def name_member(region: str) -> str:
    return f"redis.{region}-1.members.db.svc.clusterset.local"


def start_store(site: Site) -> None:
    def build_service(name: str, port: int, **more: object) -> object:
        table = {"name": name, "port": port, "port_name": f"tcp-{port}", "protocol": "tcp", "app": f"127.0.0.1:{port}"}
        return table | more

    def start(region: str) -> None:
        machine, own, first = site.machines[f"{region}-db"], name_member(region), name_member("eu")
        site.run(f"{region}-registry", "isthmus accounts set db/orders --serves orders.db,members.db")
        site.run(f"{region}-registry", "for it in orders members; do isthmus export $it.db --to all --force; done")
        services = [build_service("members", it, headless=True, health={"kind": "none"}) for it in (6379, 26379)]
        services.append(build_service("orders", 6379, health=build_role_check(own)))
        flags = "--capture redis --set workload.hostname=redis --label isthmus.dev/single-active=orders".split()
        site.join(machine.name, "proxy", "db/orders", *flags, "--set", f"service={format_toml(services)}")
        site.run(machine.name, f"echo 127.0.0.1 {own} >>/etc/hosts")

        common = "dir /var/lib/store\nprotected-mode no\n"
        redis = f'{common}save ""\nrepl-diskless-sync-delay 0\nreplica-announce-ip {own}\n'
        redis += f"replicaof {first} 6379\n" if region != "eu" else ""
        settings = ["resolve-hostnames yes", "announce-hostnames yes", f"announce-ip {own}"]
        settings += [f"monitor main {first} 6379 2", "down-after-milliseconds main 5000", "failover-timeout main 10000"]
        machine.run("mkdir", "/var/lib/store")
        machine.write("/var/lib/store/redis.conf", redis)
        machine.write("/var/lib/store/sentinel.conf", common + "".join(f"sentinel {it}\n" for it in settings))
        machine.run("chown", "-R", "redis", "/var/lib/store")
        server = f"{shutil.which('redis-server')} /var/lib/store"
        script = (
            f"{server}/redis.conf & until getent hosts {first}; do sleep 1; done; {server}/sentinel.conf --sentinel"
        )
        site.start_unit(machine, "redis", f"ExecStart=/bin/sh -c '{script}'\nUser=redis")

    in_parallel(start, REGIONS)
    wait_for_replicas(site)


def ask(site: Site, region: str, line: str) -> list[str]:
    return site.machines[f"{region}-db"].run("redis-cli", *line.split()).split()


def wait_for_replicas(site: Site) -> str:
    """Waits until there is one primary, with two replicas, that all Sentinels agree on. Returns its region."""
    roles: dict[str, list[str]] = {}

    def describe() -> object:
        roles.update({it: ask(site, it, "role") for it in REGIONS})
        known = {ask(site, it, "-p 26379 sentinel get-master-addr-by-name main")[0] for it in REGIONS}
        primaries = [name_member(it) for it, role in roles.items() if role[0] == "master"]
        followed = [role[1] for role in roles.values() if "connected" in role]
        return (len(primaries) == 1 and followed == primaries * 2 and known == set(primaries)) or (roles, known)

    eventually("one primary", describe)
    return next(it for it, role in roles.items() if role[0] == "master")


def fail_over(site: Site) -> None:
    old = wait_for_replicas(site)
    eventually("the failover", lambda: ask(site, old, "-p 26379 sentinel failover main"), ["OK"])
    eventually("another primary", lambda: wait_for_replicas(site) != old)
