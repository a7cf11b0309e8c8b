"""Three regions of machines behind one router, on which the guide's commands run."""

import itertools
import json
import os
import shlex
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from differential.checks import eventually
from differential.game_day.deployment import in_parallel
from differential.game_day.inventory import NETWORKS, REGIONS, Host, Role
from differential.game_day.machine import Machine, Router, switch_user
from differential.game_day.systemd import Unit
from differential.mesh import Process
from differential.region_switch.guide import Guide
from differential.region_switch.programs import APP_PASSWORD

TESTS = Path(__file__).parents[2]
UNIT_DIRECTORIES = (TESTS.parent / "deploy/systemd", Path("/lib/systemd/system"))
PROGRAM = ["env", f"PYTHONPATH={TESTS}", sys.executable, "-m", "differential.region_switch.programs"]
# Lets the application's user read an interpreter or a checkout in root's home directory.
READ_CAPABILITY = "CAP_DAC_READ_SEARCH"
PASSWORDS = {"ADMIN_PASSWORD": "admin-secret", "REPLICATION_PASSWORD": "copy-secret", "APP_PASSWORD": APP_PASSWORD}
# What the guide's commands find on a machine in place of the real programs.
STAND_INS = {
    "systemctl": 'for unit; do :; done; echo "$unit" >>/run/units-to-start',
    "ssh": """[ "$1" != -o ] || shift 2
        user=${1%@*} pid=$(cat "$MACHINES/${1#*@}.pid"); shift
        exec nsenter -t "$pid" --net --mount --ipc --uts setpriv --reuid="$user" --regid="$user" --clear-groups "$@"
    """,
}


@dataclass(frozen=True)
class Call:
    start: float
    end: float
    result: str = ""
    error: str = ""


class Client:
    """A program of programs.py, and what it got."""

    def __init__(self, process: Process) -> None:
        self.process, self.name = process, process.log.stem
        self._calls: list[Call] = []
        self._offset = 0

    def read_calls(self, since: float = 0) -> list[Call]:
        self.process.check_alive()
        with self.process.log.open("rb") as log:
            log.seek(self._offset)
            *lines, rest = log.read().split(b"\n")
            self._offset = log.tell() - len(rest)
        self._calls += [Call(**json.loads(line)) for line in lines]
        return [call for call in self._calls if call.end >= since]

    def wait_until_served(self, count: int = 10) -> None:
        """Waits for successes in a row, so that no connection of a pool can be on a standby."""
        since = time.time()

        def find_error() -> str:
            calls = [call for call in self.read_calls(since) if call.start >= since][-count:]
            return next((call.error for call in calls if call.error), "" if len(calls) == count else "no response")

        eventually(f"{self.name} is served", find_error, "")

    def measure_pause(self, since: float) -> float:
        """The longest time without a success."""
        ends = sorted(call.end for call in self.read_calls(since) if call.result)
        return max(later - earlier for earlier, later in itertools.pairwise([since, *ends]))


class Site:
    def __init__(self, isthmus: Path, directory: Path) -> None:
        directory.mkdir()
        self.isthmus, self.directory = isthmus, directory
        self.guide, self.router = Guide(), Router()
        self.machines: dict[str, Machine] = {}
        self.units: dict[tuple[str, str], Unit] = {}

    def destroy(self) -> None:
        in_parallel(Unit.power_off, self.units.values())
        for namespaces in (*self.machines.values(), self.router):
            namespaces.destroy()

    def add_machine(self, name: str, network: str = "") -> Machine:
        host = Host(name, network or name.partition("-")[0], Role(name))
        machine = self.machines[name] = Machine(host, self.router, self.isthmus, Path("/dev/null"))
        machine.write("/etc/hosts", f"127.0.0.1 localhost {name}\n")
        machine.write("/etc/resolv.conf", f"nameserver {NETWORKS['internet']}.10\n")
        for program, script in STAND_INS.items():
            machine.write(f"/usr/bin/{program}", f"#!/bin/sh\n{script}\n")
            machine.path(f"/usr/bin/{program}").chmod(0o755)
        (self.directory / f"{name}.pid").write_text(str(machine.pid))
        machine.environment |= PASSWORDS | {"REGION": host.region, "MACHINES": str(self.directory)}
        return machine

    def run(self, name: str, script: str, account: str = "") -> str:
        """Runs commands as root, then starts the units that they name. With `account`, they get a TOKEN for it."""
        machine, token = self.machines[name], ""
        if account:
            line = "isthmus token --namespace {} --service-account {}".format(*account.split("/"))
            token = self.run(f"{machine.host.region}-registry", line).strip()
        output = machine.run("env", f"TOKEN={token}", "sh", "-ec", script)
        if "systemctl" in script:
            for unit in machine.run("sh", "-c", "cat /run/units-to-start; rm /run/units-to-start").split():
                self.start_installed_unit(machine, unit)
        return output

    def follow(self, name: str, heading: str, account: str = "") -> str:
        return self.run(name, self.guide.take(heading), account)

    def start_installed_unit(self, machine: Machine, name: str) -> None:
        files = [file for it in UNIT_DIRECTORIES if (file := it / f"{name}.service").exists()][:1]
        files += machine.path(f"/etc/systemd/system/{name}.service.d").glob("*.conf")
        text = "\n".join(file.read_text() for file in files).replace("$DAEMON_ARGS", "")
        if "EnvironmentFile=-/etc/default/%p" in text:
            lines = machine.path(f"/etc/default/{name}").read_text().splitlines()
            text += "".join(f"\nEnvironment={line}" for line in lines)
        self.start_unit(machine, name, text.replace("on-abnormal", "on-failure"))
        if name.startswith("isthmus-"):
            url = f"http://127.0.0.1:{15014 if name == 'isthmus-registry' else 15021}/metrics"
            log = self.units[machine.name, name].log
            probe = ["curl", "--silent", "--max-time", "5", "--output", "/dev/null", url]
            eventually(f"{name} on {machine.name} (see {log})", lambda: machine.run(*probe), "")

    def start_unit(self, machine: Machine, name: str, text: str) -> None:
        unit = self.units[machine.name, name] = Unit(machine, text, self.directory / f"{machine.name}.{name}.log", {})
        unit.start()

    def find_units(self, prefix: str) -> list[Unit]:
        return [unit for (machine, _), unit in self.units.items() if machine.startswith(prefix)]

    def start_program(self, name: str, label: str, *arguments: object) -> Client:
        machine, log = self.machines[name], self.directory / f"{name}.{label}.log"
        command = [*machine.enter, *switch_user("app", READ_CAPABILITY), *PROGRAM, *arguments]
        return Client(Process(log, *command, env=machine.environment, start_new_session=True))

    def start_program_unit(self, machine: Machine, name: str) -> None:
        text = f"ExecStart={shlex.join(PROGRAM)} {name}\nUser=app\nAmbientCapabilities={READ_CAPABILITY}"
        self.start_unit(machine, name, text)

    def start_regions(self, *roles: str) -> None:
        """Each region gets a registry, whose machine is also the operator's, a gateway, and a machine per role."""
        in_parallel(self.add_machine, [f"{it}-{role}" for role in ("registry", "gateway", *roles) for it in REGIONS])

        def start(region: str) -> None:
            name, config = f"{region}-registry", "/etc/isthmus/registry.toml"
            self.run(name, f"isthmus init registry --region $REGION --advertise {self.address(name)} --to {config}")
            self.run(name, f"isthmus registry init --config {config}; systemctl enable --now isthmus-registry")
            eventually("a leader", lambda: bool(self.run(name, "isthmus status")))
            self.join(f"{region}-gateway", "gateway", "isthmus-system/gateway")

        in_parallel(start, REGIONS)
        for a, b in itertools.combinations(REGIONS, 2):
            token = self.run(f"{a}-registry", f"isthmus peer token --for {b}").strip()
            self.run(f"{b}-registry", f"isthmus --timeout 60s peer join {token}")

    def join(self, name: str, daemon: str, account: str, *flags: str) -> None:
        script = f"isthmus join {daemon} $TOKEN {shlex.join(flags)}; systemctl enable --now isthmus-{daemon}"
        self.run(name, script, account)

    def address(self, name: str) -> str:
        return self.machines[name].address

    def query(self, region: str, line: str) -> Any:
        return json.loads(self.run(f"{region}-registry", f"isthmus --output json {line} || true"))

    @contextmanager
    def cut_off(self, region: str) -> Iterator[None]:
        network = f"{NETWORKS[region]}.0/24"
        with self.router.drop(
            [f"ip saddr {network} ip daddr != {network}", f"ip daddr {network} ip saddr != {network}"]
        ):
            yield

    @contextmanager
    def powered_off(self, prefix: str) -> Iterator[None]:
        """The machines whose names begin with `prefix` go silent first, so that nobody sees their connections close."""
        addresses = ", ".join(it.address for it in self.machines.values() if it.name.startswith(prefix))
        with self.router.drop([f"ip {end} {{ {addresses} }}" for end in ("saddr", "daddr")]):
            in_parallel(Unit.power_off, self.find_units(prefix))
            yield
        for unit in self.find_units(prefix):
            unit.start()


def print_figure(text: str) -> None:
    print(f"       {text} (load average {os.getloadavg()[0]:.1f})", flush=True)
