"""A running deployment, and what its operators can do with it."""

import json
import shutil
import time
import tomllib
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from differential.checks import eventually
from differential.edge.certificates import Authority
from differential.edge.objects import Json
from differential.game_day import inventory as inv
from differential.game_day.inventory import Host, Program, find_hosts
from differential.game_day.machine import DISK, Machine, Router, switch_user
from differential.game_day.objects import build_denial
from differential.game_day.record import FORBIDDEN_FILE, Record
from differential.game_day.systemd import Unit
from differential.game_day.timeline import Timeline
from differential.mesh import SetupError, format_toml, try_program

CREDENTIALS = f"{DISK}/registry/operator"


@dataclass(frozen=True)
class Release:
    """A binary and the directory of its systemd units."""

    isthmus: Path
    units: Path

    def has_command(self, name: str) -> bool:
        return try_program(self.isthmus, "help", name).returncode == 0


def in_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, items))


def config_file(host: Host) -> str:
    return f"/etc/isthmus/{host.role.daemon}.toml"


def data_directory(host: Host) -> str:
    return f"{DISK}/{host.role.daemon}"


def find_postgres() -> Path:
    for path in sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
        return path.parent
    raise SetupError("PostgreSQL not found; install the Debian package postgresql")


class Deployment:
    def __init__(self, release: Release, directory: Path) -> None:
        directory.mkdir()
        self.release, self.directory = release, directory
        self.record, self.timeline = Record(directory), Timeline()
        self.site_authority = Authority(directory / "site-root.pem")
        self.router = Router()
        self.machines: dict[str, Machine] = {}
        self.units: dict[Program, Unit] = {}
        # How many seconds the correct time is ahead of the real one.
        self.clock_offset = 0
        # The name of the running case.
        self.case = ""

    @property
    def is_in_pair(self) -> bool:
        return "+" in self.case

    def destroy(self) -> None:
        for unit in self.units.values():
            unit.power_off()
        for namespaces in (*self.machines.values(), self.router):
            namespaces.destroy()

    def log(self, text: str) -> None:
        with open(self.directory / "suite.log", "a") as file:
            print(time.strftime("%H:%M:%S", time.gmtime()), f"({time.monotonic():.1f})", text, file=file)

    def add_machine(self, host: Host) -> Machine:
        machine = Machine(host, self.router, self.release.isthmus, self.directory / "hosts")
        self.machines[host.name] = machine
        machine.set_clock(self.clock_offset)
        # With one attempt, a dropped query is a failed lookup.
        resolver = self.machines["partner"].address
        machine.write("/etc/resolv.conf", f"nameserver {resolver}\noptions timeout:4 attempts:1\n")
        return machine

    def remove_machine(self, host: Host) -> None:
        for program in host.processes:
            self.units.pop(program).stop()
        self.router.run("ip", "link", "delete", host.name)
        self.machines.pop(host.name).destroy()

    def publish_addresses(self) -> None:
        """Writes the /etc/hosts that all machines share."""
        lines = [f"{machine.address} {name}\n" for name, machine in self.machines.items()]
        self._replace_file("hosts", "".join(["127.0.0.1 localhost\n", *lines]))

    def advance_clocks(self, seconds: int) -> None:
        self.clock_offset += seconds
        for machine in self.machines.values():
            machine.set_clock(self.clock_offset)

    def configure(self, host: Host, settings: Json) -> None:
        """Edits a daemon's file. Keys are written as `table.key`."""
        machine = self.machines[host.name]
        config = tomllib.loads(machine.path(config_file(host)).read_text())
        for key, value in settings.items():
            *tables, name = key.split(".")
            table = config
            for part in tables:
                table = table.setdefault(part, {})
            table[name] = value
        machine.write(config_file(host), "".join(f"{key} = {format_toml(value)}\n" for key, value in config.items()))

    def is_ready(self, program: Program) -> bool:
        port = 15014 if program.unit == "registry" else inv.HEALTH
        is_active = self.units[program].is_active
        if program.unit not in inv.DAEMONS:
            return is_active
        return is_active and self.machines[program.host].responds(f"http://127.0.0.1:{port}/ready")

    def wait_ready(self, program: Program) -> None:
        log = self.units[program].log
        eventually(f"{program} is ready", lambda: self.is_ready(program) or log.read_text()[-600:])

    def start(self, program: Program, *arguments: str) -> None:
        self.units[program].start(*arguments)
        self.wait_ready(program)

    def operator(self, region: str) -> Machine:
        return self.machines[f"{region}-operator"]

    def copy_credentials(self, node: Host) -> None:
        """Gives the region's operator the credentials from a node's disk."""
        operator = self.operator(node.region)
        shutil.copytree(self.machines[node.name].path(CREDENTIALS), operator.path(CREDENTIALS), dirs_exist_ok=True)
        operator.environment["ISTHMUS_REGISTRY"] = list_nodes(node.region)

    def cli(self, region: str, line: str, stdin: str = "") -> str:
        """Runs `isthmus LINE` on the operator's machine."""
        return self.operator(region).isthmus(*line.split(), stdin=stdin)

    def query(self, region: str, line: str) -> Any:
        """Returns a command's JSON, also if its exit code reports a bad verdict."""
        operator = self.operator(region)
        command = [*operator.enter, *operator.isthmus_command(), "--output", "json", *line.split()]
        done = try_program(*command, env=operator.environment)
        if not done.stdout:
            raise SetupError(f"in {region}, isthmus {line} exited with {done.returncode}:\n{done.stderr}")
        return json.loads(done.stdout)

    def apply(self, region: str, *objects: Json, command: str = "apply") -> None:
        self.cli(region, f"{command} -f -", "\n---\n".join(map(json.dumps, objects)))

    def find_node(self, host: Host) -> Json:
        """A registry node's entry in `isthmus status`."""
        address = f"{self.machines[host.name].address}:{inv.RAFT}"
        return next(
            (node for node in self.query(host.region, "status")["nodes"] if node["raft_address"] == address), {}
        )

    def forbid_new_path(self, regions: Iterable[str]) -> list[str]:
        """Denies one more path, which a client then keeps calling. Returns the errors of the regions that refused."""
        path = f"/secret/{len(self.timeline.denials)}"
        acknowledged = self.timeline.denials[path] = {}
        paths = list(self.timeline.denials)[-5:]

        def forbid(region: str) -> str:
            # An operator tries again after an election.
            for _ in range(3):
                try:
                    self.apply(region, build_denial(region, paths))
                except SetupError as error:
                    refusal = str(error)
                    time.sleep(2)
                else:
                    acknowledged[region] = time.monotonic()
                    return ""
            return refusal

        errors = in_parallel(forbid, regions)
        self._replace_file(FORBIDDEN_FILE, path)
        return list(filter(None, errors))

    def postgres(self, host: Host, program: str, *arguments: str) -> str:
        return self.machines[host.name].run(*switch_user("postgres"), find_postgres() / program, *arguments)

    def sql(self, host: Host, statement: str) -> list[str]:
        """Asks a database directly, not through the mesh."""
        return self.postgres(host, "psql", "--no-align", "--tuples-only", "--command", statement).split()

    def _replace_file(self, name: str, text: str) -> None:
        draft = self.directory / f"{name}.new"
        draft.write_text(text)
        draft.replace(self.directory / name)


def list_nodes(region: str) -> str:
    return ",".join(f"{node.name}:{inv.API}" for node in find_hosts(inv.REGISTRY, region))
