"""The command line of `just game-day`."""

import argparse
import itertools
import os
import shlex
import shutil
import textwrap
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from differential.game_day.deployment import Release, find_postgres
from differential.game_day.events import catalog
from differential.game_day.events.catalog import Case, name_case
from differential.game_day.events.documents import find_unaccounted
from differential.game_day.health import RecoveryError
from differential.game_day.known_gaps import find_gap
from differential.game_day.session import STEP_ERRORS, Outcome, Session
from differential.mesh import require_tools

UNITS = Path(__file__).parents[3] / "deploy/systemd"

_deployment_numbers = itertools.count(1)
# A setup takes several times the CPU of a running deployment.
_setting_up = threading.Lock()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--list", action="store_true", help="print the selected cases and run nothing")
    parser.add_argument("--representatives", action="store_true", help="run each fault on one machine of each role")
    parser.add_argument("--pairs", type=int, default=0, metavar="N", help="run N pairs of the events, drawn by --seed")
    parser.add_argument("--jobs", type=int, default=1, help="deployments that run at once (default: %(default)s)")
    parser.add_argument("--units", type=Path, default=UNITS, metavar="DIR", help="the systemd units of another release")
    parser.epilog = "--only takes patterns such as '*' or 'pause/eu-*', separated by commas. FIRST+SECOND is a pair."


def choose_cases(args: argparse.Namespace) -> list[Case]:
    default = ["*"] if args.pairs or args.representatives else catalog.DEFAULT
    cases = catalog.select_cases(args.only.split(",") if args.only else default)
    if args.representatives:
        cases = catalog.keep_representatives(cases)
    if args.pairs:
        events = [event for case in cases for event in case]
        cases = [catalog.draw_pair(events, f"{args.seed}/{number}") for number in range(args.pairs)]
    return cases


def format_replay(args: argparse.Namespace, names: list[str]) -> str:
    units = [] if args.units == UNITS else ["--units", str(args.units)]
    options = ["--isthmus", str(args.isthmus), *units, "--only", ",".join(names)]
    return shlex.join(["python", "-m", "differential", "game_day", *options])


def report(args: argparse.Namespace, history: list[str], outcome: Outcome) -> str:
    name = history[-1]
    gaps = {violation: find_gap(name, str(violation)) for violation in outcome.violations}
    verdict = "ok" if not gaps else "known" if all(gaps.values()) else "FAILED"

    lines = [
        f"{violation}\n  known gap: {gap.description}" if gap else str(violation) for violation, gap in gaps.items()
    ]
    if verdict == "FAILED":
        lines.append(f"replay: {format_replay(args, [name])}")
        lines += [f"it ran after: {','.join(history[-4:-1])}"] if history[1:] else []
    details = textwrap.indent("".join(line + "\n" for line in lines), " " * 7)
    print(f"{verdict:6} {name} ({outcome.summary})\n{details}", end="", flush=True)
    return verdict


def work(args: argparse.Namespace, release: Release, cases: Iterator[Case]) -> list[str]:
    """Takes cases until none is left, and returns their verdicts."""
    verdicts = []
    for first in cases:
        session = Session(release, args.directory / f"deployment-{next(_deployment_numbers)}")
        try:
            with _setting_up:
                session.start()
            for case in itertools.chain([first], cases):
                verdicts.append(report(args, session.history, session.run(case)))
                if not session.is_reusable:
                    break
        except (*STEP_ERRORS, RecoveryError) as error:
            print(f"FAILED to set up {session.site.directory.name} for {name_case(first)}: {error}", flush=True)
            if not verdicts:
                return ["FAILED"]
            verdicts.append("FAILED")
        finally:
            session.site.destroy()
    return verdicts


def run(args: argparse.Namespace) -> int:
    cases = choose_cases(args)
    if args.list:
        print("\n".join(map(name_case, cases)))
        return 0

    require_tools("curl", "haproxy", "nft", "nsenter", "openssl", str(find_postgres() / "postgres"))
    unaccounted = list(find_unaccounted(catalog.EVENTS))
    for problem in unaccounted:
        print(f"FAILED {problem}")

    # The machines' users read what the suite writes. The copy lets a long run outlast a rebuild.
    os.umask(0o022)
    release = Release(Path(shutil.copy(args.isthmus, args.directory)), args.units)
    queue = iter(cases)
    with ThreadPoolExecutor(args.jobs) as pool:
        verdicts = Counter(itertools.chain(*pool.map(lambda _: work(args, release, queue), range(args.jobs))))
    release.isthmus.unlink()

    print(f"{len(cases)} cases: {verdicts['ok']} ok, {verdicts['known']} with known gaps, {verdicts['FAILED']} failed")
    return int(bool(unaccounted or verdicts["FAILED"]))
