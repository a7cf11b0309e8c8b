"""Follows the README: `isthmus up` for two regions, servers under `isthmus run` in `us`, and clients in `eu`."""

import argparse
import difflib
import os
import signal
import subprocess
import sys
from pathlib import Path

from differential.differences import Differences
from differential.mesh import Process, SetupError, allocate_port, require_tools, run_program, wait_until
from differential.programs.cases import BUILDS, CASES, Case, Route
from differential.programs.servers import SERVERS

CLIENTS = Path(__file__).parent / "clients"
TOOLS = (
    "curl",
    "nginx",
    "node",
    "go",
    "java",
    "psql",
    "pgbench",
    "redis-server",
    "redis-cli",
    "kubectl",
    "kube-apiserver",
    "etcd",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--timeout", type=float, default=60, help="seconds until a case hangs (default: %(default)s)")


class LocalMesh:
    """Runs commands as a user does on one machine. Their processes end with the PID namespace."""

    def __init__(self, isthmus: Path, directory: Path) -> None:
        self.isthmus = str(isthmus)
        self.directory = directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("ISTHMUS_")} | {
            "XDG_DATA_HOME": str(directory),
            "PYTHONPATH": str(Path(__file__).parents[2]),
            "PYTHON": sys.executable,
            "CLIENTS": str(CLIENTS),
        }

    def create_directory(self, name: str) -> Path:
        (self.directory / name).mkdir()
        return self.directory / name

    def cli(self, region: str, *arguments: str) -> str:
        return run_program(self.isthmus, "--in", region, "--timeout", "60s", *arguments, env=self.environment)

    def start(self, directory: Path, arguments: list[str], ready_text: str) -> None:
        process = Process(
            directory / f"{directory.name}.log", self.isthmus, *arguments, cwd=directory, env=self.environment
        )
        process.wait_ready(lambda: ready_text in process.log.read_text())

    def start_regions(self) -> None:
        for region in ("eu", "us"):
            self.start(self.create_directory(region), ["up", "--region", region], f"region {region} is up")
        self.cli("us", "peer", "join", self.cli("eu", "peer", "token").strip())

    def start_server(self, name: str) -> None:
        server, directory, service = SERVERS[name], self.create_directory(f"server-{name}"), f"{name}.shop"
        arguments = ["run", "--in", "us", "--service", service, *server.flags.split(), "--"]
        self.start(directory, arguments + server.prepare(directory), f"{service} is ready")
        self.cli("us", "export", service, "--to", "all")
        wait_until(f"eu has {service}", lambda: service in self.cli("eu", "services"))

    def run_client(self, case: Case, route: Route, directory: Path, timeout: float) -> tuple[str, str]:
        """Returns the standard output with the exit code, and the standard error."""
        command = ["bash", "-e", "-o", "pipefail", "-c", case.script]
        host, port = "127.0.0.1", SERVERS[case.server].ports[case.port]
        if route == "http_proxy":
            host, port = f"{case.server}.shop", case.port
            command = [self.isthmus, "run", "--in", "eu", "--", *command]
        elif route == "upstream":
            port = allocate_port()
            upstream = f"{port}:{case.server}.shop:{case.port}"
            command = [self.isthmus, "run", "--in", "eu", "--upstream", upstream, "--", *command]
        address = host if port in (80, 443) else f"{host}:{port}"
        output, errors = directory / f"{route}.out", directory / f"{route}.err"
        with output.open("wb") as stdout, errors.open("wb") as stderr:
            process = subprocess.Popen(
                command,
                cwd=directory,
                env=self.environment | {"ADDRESS": address, "HOST": host, "PORT": str(port)},
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
        try:
            ending = f"exit code {process.wait(timeout)}"
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            ending = "hung"
        text = output.read_text(errors="backslashreplace").replace(address, "ADDRESS")
        return f"{text}\n{ending}", errors.read_text(errors="replace")[-1000:]


def compare_case(mesh: LocalMesh, name: str, timeout: float, differences: Differences) -> None:
    case, directory = CASES[name], mesh.create_directory(f"client-{name}")
    if name in BUILDS:
        run_program(*(word.format(clients=CLIENTS) for word in BUILDS[name]), cwd=directory)
    direct, errors = mesh.run_client(case, "direct", directory, timeout)
    differences.count_case()
    if case.expected not in direct or not direct.endswith("exit code 0"):
        differences.add(f"{name} fails without the mesh", name, f"{direct[-1000:]}\n{errors}")
        return
    for route in case.routes:
        meshed, errors = mesh.run_client(case, route, directory, timeout)
        lines = list(difflib.unified_diff(direct.splitlines(), meshed.splitlines(), "direct", route, n=1, lineterm=""))
        print(f"{name} by {route}: {'different' if lines else 'same'}", flush=True)
        if lines:
            differences.add(f"{name} by {route}", name, "\n".join([*(line[:400] for line in lines[:40]), errors]))


def run(args: argparse.Namespace) -> int:
    if args.only and args.only not in CASES:
        raise SetupError(f"unknown case {args.only}; use one of {', '.join(CASES)}")
    require_tools(*TOOLS)
    names = [args.only] if args.only else list(CASES)
    differences, mesh = Differences(args), LocalMesh(args.isthmus, args.directory)
    mesh.start_regions()
    for server in dict.fromkeys(CASES[name].server for name in names):
        mesh.start_server(server)
    for name in names:
        compare_case(mesh, name, args.timeout, differences)
    return differences.report()
