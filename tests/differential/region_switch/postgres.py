"""Sets up the guide's database, and asks it directly, not through the mesh."""

import contextlib
import json
import os
import re
import time
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path

from differential.checks import eventually, expect
from differential.game_day.deployment import in_parallel
from differential.game_day.inventory import REGIONS
from differential.game_day.machine import switch_user
from differential.region_switch.site import Client, Site, print_figure

PATRONICTL = "patronictl -c /etc/patroni/config.yml"


def start_database(site: Site, edits: Mapping[str, str] = {}) -> None:
    """`edits` replace text in the commands for Patroni."""

    def start_etcd(region: str) -> None:
        # The packages' directories, for this machine's users.
        site.run(f"{region}-etcd", "install -d -o etcd /var/lib/etcd")
        site.run(f"{region}-db", "install -d -o postgres /var/lib/postgresql /run/postgresql")
        site.follow(f"{region}-registry", "Declare the services")
        site.follow(f"{region}-etcd", "Start etcd", "db/etcd")

    in_parallel(start_etcd, REGIONS)
    script = site.guide.take("Start Patroni")
    for old, new in edits.items():
        assert old in script, f"the guide no longer has {old!r}"
        script = script.replace(old, new)
    site.run("eu-db", script, "db/orders")
    eventually("the first primary", lambda: site.machines["eu-db"].responds("http://127.0.0.1:8008/primary"))
    in_parallel(lambda region: site.run(f"{region}-db", script, "db/orders"), ["us", "ap"])
    expect("the primary", wait_for_standbys(site), "eu")
    site.follow("eu-registry", "Create the application's database")
    run_sql(site, "eu", "SET ROLE shop; CREATE TABLE orders (key text)", "shop")


def reap_servers() -> None:
    """Patroni leaves PostgreSQL to the init process, which the suite is, and waits until it has been reaped."""
    while True:
        time.sleep(0.05)
        for pid in Path("/proc/1/task/1/children").read_text().split():
            with contextlib.suppress(OSError):
                if " (postgres) Z " in Path(f"/proc/{pid}/stat").read_text():
                    os.waitpid(int(pid), os.WNOHANG)


def run_sql(site: Site, region: str, statement: str, database: str = "postgres") -> list[str]:
    command = [*switch_user("postgres"), "psql", "--quiet", "--no-align", "--tuples-only"]
    return site.machines[f"{region}-db"].run(*command, "-c", statement, database).split()


def find_primary(site: Site) -> str:
    return next((it for it in REGIONS if site.machines[f"{it}-db"].responds("http://127.0.0.1:8008/primary")), "")


def wait_for_standbys(site: Site) -> str:
    """Waits until both standbys are synchronous, for Patroni and for PostgreSQL. Returns the primary's region."""

    def list_roles() -> list[str]:
        if not (primary := find_primary(site)):
            return []
        cluster = json.loads(site.machines[f"{primary}-db"].run("curl", "-sSf", "http://127.0.0.1:8008/cluster"))
        roles = sorted(it["role"] for it in cluster["members"] if it["state"] in ("running", "streaming"))
        return roles + run_sql(site, primary, "SELECT sync_state FROM pg_stat_replication")

    eventually("the roles", list_roles, ["leader", "sync_standby", "sync_standby", "sync", "sync"])
    return find_primary(site)


def find_promotion_time(site: Site, region: str) -> float:
    """When PostgreSQL was last told to become the primary."""
    log = site.units[f"{region}-db", "patroni"].log.read_text()
    stamp = re.findall(r"^(\S+ \S+) UTC .*received promote request", log, re.M)[-1]
    return datetime.fromisoformat(stamp).replace(tzinfo=UTC).timestamp()


def check_no_write_lost(site: Site, writers: Iterable[Client]) -> None:
    acknowledged = {call.result for writer in writers for call in writer.read_calls() if call.result}
    assert acknowledged, "no write was acknowledged"
    stored = run_sql(site, wait_for_standbys(site), "SELECT key FROM orders", "shop")
    expect("lost writes", acknowledged - set(stored), set())
    print_figure(f"all {len(acknowledged)} acknowledged writes are stored")
