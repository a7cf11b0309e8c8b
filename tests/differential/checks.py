"""Runs named checks side by side, each in its own directory, and has the assertions that they share."""

import argparse
import http.client
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, Proxy, SetupError, fetch_page

type Groups[M: Mesh] = Mapping[str, Mapping[str, Callable[[M], None]]]


def add_check_arguments[M: Mesh](parser: argparse.ArgumentParser, groups: Groups[M], jobs: int = 4) -> None:
    parser.add_argument("--jobs", type=int, default=jobs, help="checks that run at once (default: %(default)s)")
    describe_checks(parser, groups)


def describe_checks(parser: argparse.ArgumentParser, groups: Mapping[str, Iterable[str]]) -> None:
    listed = "; ".join(f"{name}: {', '.join(group)}" for name, group in groups.items())
    parser.epilog = f"--only takes groups and checks, separated by commas. {listed}"


def select_checks(only: str, groups: Mapping[str, Iterable[str]]) -> list[str]:
    names = list(dict.fromkeys(name for item in only.split(",") for name in groups.get(item, [item])))
    if unknown := set(names).difference(*groups.values()):
        raise SetupError(f"unknown checks: {', '.join(unknown)}; see --help")
    return names


def run_check[T](name: str, check: Callable[[T], None], fixture: T) -> bool:
    start = time.monotonic()
    try:
        check(fixture)
    except Exception:
        print(f"FAILED {name}\n{traceback.format_exc(chain=False)}", flush=True)
        return False
    print(f"ok     {name} ({time.monotonic() - start:.0f} s)", flush=True)
    return True


def print_log_ends(directory: Path) -> None:
    """A rare failure may not recur with `--keep`."""
    for log in sorted(directory.glob("*.log")):
        lines = log.read_text(errors="replace").splitlines()[-20:]
        print("\n".join([f"       {directory.name}/{log.name} ends with:", *lines]), flush=True)


def run_checks[M: Mesh](args: argparse.Namespace, groups: Groups[M], mesh_type: type[M]) -> int:
    checks = {name: check for group in groups.values() for name, check in group.items()}

    def run_in_own_mesh(name: str) -> bool:
        with mesh_type(args.isthmus, args.directory / name) as mesh:
            has_passed = run_check(name, checks[name], mesh)
            if not has_passed:
                print_log_ends(args.directory / name)
            return has_passed

    with ThreadPoolExecutor(args.jobs) as pool:
        return int(not all(list(pool.map(run_in_own_mesh, select_checks(args.only or "default", groups)))))


def expect(what: str, actual: object, expected: object) -> None:
    assert actual == expected, f"{what}: expected {expected!r}, got {actual!r}"


def eventually(what: str, read: Callable[[], object], expected: object = True) -> None:
    """Polls slowly enough to run commands. A failed command or connection counts as a wrong value."""
    deadline, pause = time.monotonic() + SETUP_TIMEOUT_SECONDS, 0.05
    while True:
        try:
            actual = read()
        except (OSError, http.client.HTTPException, SetupError) as error:
            actual = error
        if actual == expected or time.monotonic() > deadline:
            return expect(what, actual, expected)
        time.sleep(pause := min(pause * 1.5, 1))


def expect_refusal(action: Callable[[], object], text: str) -> None:
    try:
        output = action()
    except SetupError as error:
        assert text in str(error), f"expected {text!r} in: {error}"
    else:
        raise AssertionError(f"expected a refusal, got {output!r}")


def call(client: Proxy, url: str, headers: Mapping[str, str | bytes] = {}) -> tuple[int, str]:
    """Returns the status and body of a GET request through a proxy."""
    return fetch_page(client.outbound, url, headers)


def list_findings(mesh: Mesh, name: str) -> list[str]:
    """Returns the text of `doctor`'s findings with this name, in `eu`."""
    findings = mesh.query("eu", "doctor")["findings"]
    return [f"{it['seen']}; {it['next']}" for it in findings if it["name"] == name]
