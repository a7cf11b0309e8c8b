"""Machines as namespaces with their own files, users and clock, and the router between them."""

import contextlib
import itertools
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

from differential.game_day.inventory import INTERNET, NETWORKS, PUBLIC_PORTS, Host
from differential.mesh import SetupError, run_program
from differential.recovery.fleet import find_libfaketime

USERS = {"root": 0, "isthmus": 901, "app": 902, "postgres": 903, "haproxy": 904, "etcd": 905, "redis": 906}
ROUTER_ADDRESS = "192.0.2.254"
DISK, DISK_SIZE = "/var/lib/isthmus", "20g"

MOUNTS = f"""
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
for tree in /etc /usr/bin /var/lib; do
    mkdir -p /run/upper$tree /run/work$tree
    mount -t overlay -o lowerdir=$tree,upperdir=/run/upper$tree,workdir=/run/work$tree overlay $tree
done
rm -rf /etc/isthmus /etc/hosts /usr/bin/isthmus
mkdir -p /etc/isthmus {DISK}
touch /usr/bin/isthmus
mount -t tmpfs -o mode=755,size={DISK_SIZE} tmpfs {DISK}
"""


class Namespaces:
    """Network, mount, IPC and UTS namespaces, which a sleeping process keeps alive."""

    def __init__(self, setup: str) -> None:
        script = f"ip link set lo up\n{setup}\necho ready\nexec sleep infinity"
        command = ["unshare", "--net", "--mount", "--ipc", "--uts", "sh", "-ec", script]
        self._holder = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert self._holder.stdout
        with self._holder.stdout as output:
            if (line := output.readline()) != "ready\n":
                raise SetupError(f"cannot create a machine: {line}")

        self.pid = self._holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--ipc", "--uts"]
        self.environment = {"PATH": "/usr/bin:/usr/sbin:/bin:/sbin"}
        self._network = os.readlink(f"/proc/{self.pid}/ns/net")

    def run(self, *command: object, stdin: str = "") -> str:
        return run_program(*self.enter, *command, input=stdin, env=self.environment)

    def find_processes(self, user: str | None = None) -> list[int]:
        found = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/ns/net") == self._network:
                    if not user or f"\nUid:\t{USERS[user]}\t" in Path(f"/proc/{pid}/status").read_text():
                        found.append(int(pid))
        return found

    def destroy(self) -> None:
        send_signal(self.find_processes(), signal.SIGKILL)
        self._holder.wait()


def send_signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Router(Namespaces):
    """Every packet between two machines passes here. It has no link to anything else."""

    def __init__(self) -> None:
        super().__init__(f"ip address add {ROUTER_ADDRESS} dev lo; echo 1 >/proc/sys/net/ipv4/ip_forward")
        self._numbers = {network: itertools.count(10) for network in NETWORKS}
        self._tables = itertools.count()

        ports = ", ".join(map(str, PUBLIC_PORTS))
        rules = [f"ip saddr {prefix}.0/24 ip daddr {prefix}.0/24 accept" for prefix in NETWORKS.values()]
        rules += [f"ip {end} {NETWORKS[INTERNET]}.0/24 accept" for end in ("saddr", "daddr")]
        rules += [f"tcp {end} {{ {ports} }} accept" for end in ("sport", "dport")]
        self._add_table([*rules, "drop"])

    def allocate_address(self, network: str) -> str:
        return f"{NETWORKS[network]}.{next(self._numbers[network])}"

    @contextlib.contextmanager
    def drop(self, matches: list[str]) -> Iterator[Callable[[], int]]:
        """Silently drops the packets that match, and yields a function that counts them."""
        table = self._add_table([f"{match} counter drop" for match in matches])
        yield lambda: sum(map(int, re.findall(r"packets (\d+)", self.run("nft", "list", "table", table))))
        self.run("nft", "delete", "table", table)

    def _add_table(self, rules: list[str]) -> str:
        name = f"filter{next(self._tables)}"
        chain = "\n".join(["type filter hook forward priority 0;", *rules])
        self.run("nft", "-f", "-", stdin=f"table {name} {{\nchain forward {{\n{chain}\n}}\n}}\n")
        return name


class Machine(Namespaces):
    """A server with the package installed. The router's interface to it has its name."""

    def __init__(self, host: Host, router: Router, isthmus: Path, hosts_file: Path) -> None:
        super().__init__(f"{MOUNTS}\nhostname {host.name}")
        self.host, self.name, self._router = host, host.name, router
        self.address = ""

        self.write("/etc/passwd", "".join(f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in USERS.items()))
        self.write("/etc/group", "".join(f"{name}:x:{uid}:\n" for name, uid in USERS.items()))
        self.write("/etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files dns\n")
        self.write("/etc/machine-id", os.urandom(16).hex() + "\n")
        self.path("/etc/hosts").symlink_to(hosts_file)
        self.install(isthmus)

        self.set_clock(0)
        self.clock_environment = {
            "LD_PRELOAD": str(find_libfaketime()),
            "FAKETIME_TIMESTAMP_FILE": "/run/clock",
            "FAKETIME_CACHE_DURATION": "0",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }

        router.run("ip", "link", "add", self.name, "up", "type", "veth", "peer", "name", "eth0", "netns", self.pid)
        self.take_new_address()

    def path(self, path: str) -> Path:
        """Where the suite finds one of the machine's files."""
        return Path(f"/proc/{self.pid}/root{path}")

    def write(self, path: str, text: str) -> None:
        """Replaces the file, because a symbolic link in its place would lead out of the machine."""
        draft = self.path(f"{path}.new")
        draft.write_text(text)
        draft.replace(self.path(path))

    def install(self, isthmus: Path) -> None:
        self.run("mount", "--bind", isthmus, "/usr/bin/isthmus")

    def set_clock(self, offset_seconds: int) -> None:
        """Isthmus notices it at the next full second. Other programs keep the real time."""
        self.write("/run/clock", f"{offset_seconds:+}\n")

    def take_new_address(self) -> None:
        self.address = self._router.allocate_address(self.host.region)
        self._router.run("ip", "route", "add", self.address, "dev", self.name)
        commands = f"""link set eth0 up
            address flush dev eth0
            address add {self.address} dev eth0
            route replace default via {ROUTER_ADDRESS} dev eth0 onlink"""
        self.run("ip", "-batch", "-", stdin=commands)

    def isthmus_command(self, user: str = "root") -> list[str]:
        return [*switch_user(user), "env", *(f"{k}={v}" for k, v in self.clock_environment.items()), "isthmus"]

    def isthmus(self, *arguments: object, user: str = "root", stdin: str = "") -> str:
        try:
            return self.run(*self.isthmus_command(user), *arguments, stdin=stdin).strip()
        except SetupError as error:
            raise SetupError(f"on {self.name}, isthmus {str(error).partition(' isthmus ')[2]}") from None

    def responds(self, url: str) -> bool:
        command = [*self.enter, "curl", "--fail", "--silent", "--max-time", "5", url]
        return subprocess.run(command, stdout=subprocess.DEVNULL, env=self.environment).returncode == 0


def switch_user(user: str, capabilities: str = "") -> list[str]:
    """The prefix of a command that runs as `user`. `capabilities` are written as in a unit."""
    command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs"]
    names = ",".join("+" + name.removeprefix("CAP_").lower() for name in capabilities.split())
    return [*command, f"--inh-caps={names}", f"--ambient-caps={names}"] if names else command
