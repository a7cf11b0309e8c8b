"""Runs the guides for a WAF and for OPA, with nginx, ModSecurity, the Core Rule Set and `opa`."""

import argparse
from pathlib import Path

from differential.checks import Groups, add_check_arguments, run_checks
from differential.filtering import opa, waf
from differential.mesh import Mesh, require_tools, run_program


def build_groups(previous: Path | None) -> Groups[Mesh]:
    return {
        "default": {
            "waf": waf.check_guide,
            "header-patterns": waf.check_header_patterns,
            "opa": opa.check_guide,
            "opa-mistakes": opa.check_mistakes,
            "opa-decisions": opa.check_decisions,
        },
        "more": {"waf-faults": waf.check_faults, "opa-upgrade": lambda mesh: opa.check_older_proxy(mesh, previous)},
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--previous", type=Path, help="for opa-upgrade, a binary that predates protocol OPA")
    add_check_arguments(parser, build_groups(None), jobs=2)


def run(args: argparse.Namespace) -> int:
    require_tools("nginx", "opa")
    # Debian's configuration writes here. The mounts exist only in the run's namespace.
    for directory in ("/var/log/nginx", "/var/lib/nginx"):
        run_program("mount", "--types", "tmpfs", "tmpfs", directory)
    # Names outside the mesh fail at once.
    (resolver := args.directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    run_program("mount", "--bind", resolver, "/etc/resolv.conf")
    return run_checks(args, build_groups(args.previous), Mesh)
