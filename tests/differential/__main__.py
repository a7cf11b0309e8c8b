"""Runs one suite in its own network, mount, IPC and PID namespaces.

A suite is a subpackage whose `suite.py` has `add_arguments(parser)` and `run(args) -> int`. Besides the options,
`args` has `suite` and `directory`, an empty directory for configuration and logs.
"""

import argparse
import importlib
import os
import resource
import shutil
import sys
import tempfile
from pathlib import Path

from differential.mesh import HOST_ADDRESS, SetupError, require_tools, run_program

# Set in the process that runs inside the namespaces.
INSIDE = "ISTHMUS_DIFFERENTIAL_INSIDE"


def parse_arguments() -> argparse.Namespace:
    suites = sorted(path.parent.name for path in Path(__file__).parent.glob("*/suite.py"))
    parser = argparse.ArgumentParser(prog="python -m differential")
    parser.add_argument("suite", choices=suites)
    parser.add_argument("--isthmus", type=lambda path: Path(path).absolute(), required=True, help="the binary to test")
    parser.add_argument("--seed", type=int, default=1, help="seed of the generated cases (default: %(default)s)")
    parser.add_argument("--cases", type=int, default=300, help="number of generated cases (default: %(default)s)")
    parser.add_argument("--only", metavar="CASE", help="run only this case")
    parser.add_argument("--keep", metavar="DIR", type=Path, help="keep configuration and logs in a subdirectory of DIR")
    # Import only the chosen suite, so that it does not need the libraries of the others.
    if len(sys.argv) > 1 and sys.argv[1] in suites:
        suite = importlib.import_module(f"differential.{sys.argv[1]}.suite")
        suite.add_arguments(parser)
        parser.set_defaults(run=suite.run)
    args = parser.parse_args()
    if "run" not in args:
        parser.error("the suite must be the first argument")
    return args


def enter_namespaces() -> None:
    """Replaces this process. The kernel kills everything in the PID namespace when the suite or its parent ends."""
    require_tools("setpriv", "unshare", "ip", "mount")
    if os.geteuid() != 0:
        raise SetupError("namespaces need root; run the command with sudo")
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    unshare = ["unshare", "--net", "--mount", "--ipc", "--pid", "--mount-proc", "--fork", "--kill-child"]
    command = ["setpriv", "--pdeathsig", "KILL", *unshare, sys.executable, "-m", "differential", *sys.argv[1:]]
    os.execvpe(command[0], command, environment | {INSIDE: "1"})


def configure_network() -> None:
    """Adds a default route that leads nowhere: without one, connections to virtual addresses fail before capture."""
    commands = f"""link set lo up
        link add out type veth peer name nowhere
        address add {HOST_ADDRESS}/24 dev out
        link set out up
        link set nowhere up
        route add default via 192.0.2.2"""
    run_program("ip", "-batch", "-", input=commands)


def run_suite(args: argparse.Namespace) -> int:
    configure_network()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    if args.keep:
        args.keep.mkdir(parents=True, exist_ok=True)
    args.directory = Path(tempfile.mkdtemp(prefix=f"{args.suite}-", dir=args.keep)).absolute()
    # Captured programs run as another user.
    args.directory.chmod(0o755)
    if args.keep:
        print(f"configuration and logs: {args.directory}")
        return int(args.run(args))

    status = 0
    try:
        status = int(args.run(args))
    finally:
        if status:
            # A rare failure may not show again in a replay.
            print(f"configuration and logs: {args.directory}")
        else:
            shutil.rmtree(args.directory, ignore_errors=True)
    return status


def main() -> int:
    args = parse_arguments()
    try:
        require_tools(str(args.isthmus))
        if INSIDE not in os.environ:
            enter_namespaces()
        return run_suite(args)
    except SetupError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
