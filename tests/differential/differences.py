"""Collects the differences that a suite finds, groups them by kind, and decides the exit code."""

import argparse
import re
import shlex
import textwrap
import threading
from dataclasses import dataclass
from pathlib import Path

REFERENCE = Path(__file__).parents[2] / "docs/reference/differences.md"


def read_documented_kinds(section: str) -> set[str]:
    """Returns the kinds under `## <section>` of the reference: the first cell of each table row, in backticks."""
    sections = re.split(r"^## ", REFERENCE.read_text(), flags=re.MULTILINE)
    text = "".join(text for text in sections if text.partition("\n")[0] == section)
    return set(re.findall(r"^\| `([^`]+)` \|", text, flags=re.MULTILINE))


@dataclass
class DifferenceGroup:
    """The cases that showed one kind of difference, and the smallest of them."""

    cases: set[str]
    smallest_case: str
    size: int
    detail: str


class Differences:
    """The result of a run. Threads may share it. Without a `section` of the reference, every difference fails."""

    def __init__(self, args: argparse.Namespace, section: str | None = None) -> None:
        self.cases_run = 0
        self._command = f"python -m differential {args.suite} --isthmus {shlex.quote(str(args.isthmus))}"
        self._command += f" --seed {args.seed}"
        self._documented = read_documented_kinds(section) if section else set()
        self._groups: dict[str, DifferenceGroup] = {}
        self._lock = threading.Lock()

    def count_case(self) -> None:
        with self._lock:
            self.cases_run += 1

    def is_documented(self, kind: str) -> bool:
        return kind in self._documented

    def add(self, kind: str, case: int | str, detail: str, size: int | None = None) -> None:
        """Records a difference. `case` is what `--only` takes; `size` defaults to the length of `detail`."""
        size = len(detail) if size is None else size
        with self._lock:
            group = self._groups.setdefault(kind, DifferenceGroup(set(), str(case), size, detail))
            group.cases.add(str(case))
            if (size, str(case)) < (group.size, group.smallest_case):
                group.smallest_case, group.size, group.detail = str(case), size, detail

    def report(self) -> int:
        """Prints the groups. Returns 0 only if cases ran and every kind is documented."""
        undocumented = sorted(self._groups.keys() - self._documented)
        for kind in sorted(self._groups.keys() & self._documented):
            group = self._groups[kind]
            print(f"documented: {kind} ({len(group.cases)} cases, such as --only {shlex.quote(group.smallest_case)})")
        for kind in undocumented:
            group = self._groups[kind]
            print(f"\nDIFFERENT: {kind} ({len(group.cases)} cases)")
            print(textwrap.indent(group.detail, "    "))
            print(f"    replay: {self._command} --only {shlex.quote(group.smallest_case)}")
        failed = {case for kind in undocumented for case in self._groups[kind].cases}
        print(f"\n{self.cases_run} cases, {len(failed)} with undocumented differences of {len(undocumented)} kinds")
        return 0 if self.cases_run and not undocumented else 1
