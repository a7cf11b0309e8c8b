"""Runs the units and the package's script under real systemd, in a container that has only the host's /usr."""

import contextlib
import shutil
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from differential.checks import eventually, expect, expect_refusal
from differential.mesh import Daemon, Process, fetch_page, run_program
from differential.restarts.clients import Load, OpenStream
from differential.restarts.processes import is_open
from differential.restarts.site import Site, edit_config, wait_for_entry
from differential.restarts.under_load import list_calls, repeat_upgrade

DEPLOY = Path(__file__).parents[3] / "deploy"
UNITS = {"gateway": "gateway", "ingress": "ingress", "egress gateway": "egress-gateway", "client's proxy": "proxy"}
# With these paths, systemd finds none of the host's units and generators.
BOOT = """set -e
mount --bind "$1" "$1"
cd "$1"
mkdir -p usr proc sys dev run tmp var/tmp old
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mount -t overlay -o lowerdir="$1/package":/usr overlay usr
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount --bind "$2" sys/fs/cgroup
mount -t tmpfs tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t devpts devpts dev/pts
ln -s pts/ptmx dev
pivot_root . old
umount --lazy old
mount --make-rshared /
exec env -i container=test SYSTEMD_UNIT_PATH=/units SYSTEMD_GENERATOR_PATH=/none \
    setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-syslog /lib/systemd/systemd --unit=sysinit.target
"""


@contextlib.contextmanager
def boot(site: Site, root: Path) -> Iterator[Callable[..., str]]:
    """Yields a function that runs a command in the container."""
    shutil.copytree(DEPLOY / "systemd", root / "units")
    (root / "units/sysinit.target").write_text("[Unit]\n")
    (root / "package/bin").mkdir(parents=True)
    shutil.copy(site.binary, root / "package/bin/isthmus")
    (root / "etc/isthmus").mkdir(parents=True)
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nisthmus:x:900:900::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\nisthmus:x:900:\n")
    for file in ("/etc/hosts", "/etc/resolv.conf", DEPLOY / "package/postinst"):
        shutil.copy(file, root / "etc")

    hierarchy = run_program("findmnt", "--types", "cgroup2", "--noheadings", "--output", "TARGET").split()[0]
    own = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    group = Path(tempfile.mkdtemp(prefix="isthmus-test-", dir=hierarchy + own))
    group.chmod(0o755)
    enter = ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "-"]
    unshare = ["unshare", "--pid", "--mount", "--uts", "--cgroup", "--fork", "--kill-child"]
    try:
        with Process(site.directory / "systemd.log", *enter, *unshare, "sh", "-c", BOOT, "-", root, group) as process:
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            process.wait_ready(children.read_text)
            pid = children.read_text().strip()
            process.wait_ready(lambda: Path(f"/proc/{pid}/comm").read_text() == "systemd\n")
            run = partial(run_program, "nsenter", "--target", pid, "--pid", "--mount")
            eventually("systemd", lambda: run("systemctl", "is-system-running"), "running\n")
            yield run
    finally:
        eventually("the container has ended", lambda: "populated 0" in (group / "cgroup.events").read_text())
        for directory in sorted(group.glob("**/"), reverse=True):
            directory.rmdir()


def move_into(site: Site, root: Path, name: str, daemon: Daemon) -> None:
    """The files stay root's, which the unit has to correct."""
    site.kill(daemon)
    settings = tomllib.loads(daemon.config.read_text())
    shutil.copytree(settings["data_dir"], root / f"var/lib/isthmus/{name}")
    shutil.copy(settings["identity"]["token_file"], root / f"etc/isthmus/{name}.token")
    daemon.config = Path(shutil.copy(daemon.config, root / f"etc/isthmus/{name}.toml"))
    edit_config(daemon, f'data_dir = "/var/lib/isthmus/{name}"\nidentity.token_file = "/etc/isthmus/{name}.token"')
    edit_config(daemon, 'timeouts.drain = "5s"' if name == "gateway" else 'drain.deadline = "5s"')


def is_ready(daemon: Daemon) -> bool:
    return fetch_page(daemon.admin, "/ready")[0] == 200


def check_units(site: Site) -> None:
    daemons, root = site.start_all(), site.directory / "root"
    with boot(site, root) as run:
        for role, name in UNITS.items():
            daemon, entry = daemons[role]
            move_into(site, root, name, daemon)
            run("systemctl", "start", f"isthmus-{name}")
            eventually(f"{name} is ready", partial(is_ready, daemon))
            reload = partial(run, "systemctl", "reload", f"isthmus-{name}")
            repeat_upgrade(
                f"systemctl reload of the {name}", wait_for_entry(entry), list_calls(daemon, entry), reload, 2
            )
        expect("daemons that the package restarts", run("/etc/postinst", "configure", "1").count("restarted"), 4)

        for role in ("ingress", "client's proxy"):
            daemon, entry = daemons[role]
            with Load(list_calls(daemon, entry)) as load:
                for _ in range(2):
                    stream, began = OpenStream(entry), time.monotonic()
                    run("systemctl", "restart", f"isthmus-{UNITS[role]}")
                    load.advance()
                    print(f"       systemctl restart of the {role}: {time.monotonic() - began:.1f} s")
                    del stream

        original = daemon.config.read_text()
        edit_config(daemon, "colour = 1")
        expect_refusal(reload, "failed")
        entry.post_once()
        run("systemctl", "stop", "isthmus-proxy")
        eventually("the port is open after a stop", lambda: is_open(entry.port), False)

        run("systemctl", "start", "isthmus-proxy")
        restarts = partial(run, "systemctl", "show", "--property", "NRestarts", "--value", "isthmus-proxy")
        eventually("systemd keeps trying", lambda: int(restarts()) > 6)
        daemon.config.write_text(original)
        wait_for_entry(entry)
