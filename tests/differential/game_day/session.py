"""Runs cases one after the other on a deployment, which is replaced only if it does not recover."""

import contextlib
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from differential.game_day import inventory as inv
from differential.game_day.deployment import Deployment, Release
from differential.game_day.events.catalog import Case, name_case
from differential.game_day.events.event import BRIEF, LASTING
from differential.game_day.health import RecoveryError, check_diagnosis, wait_for_recovery, wait_until_none
from differential.game_day.judge import Violation, judge_calls, judge_executions
from differential.game_day.routes import reaches_majority
from differential.game_day.setup import set_up
from differential.mesh import SetupError

# What a failed command or expectation raises.
STEP_ERRORS = (SetupError, AssertionError, OSError, subprocess.TimeoutExpired)
# Longer than the interval of heartbeats, so a link without a packet in this time is unused.
IDLE_SECONDS = 6
# Proxies take a peer for unresponsive if it waits this long for a CPU.
OVERLOAD_SECONDS = 0.4


@dataclass
class Outcome:
    violations: list[Violation]
    summary: str


class Session:
    def __init__(self, release: Release, directory: Path) -> None:
        self.site = Deployment(release, directory)
        self.history: list[str] = []
        self.is_reusable = False
        self._calls_judged = self._executions_judged = 0
        self._was_idle = False

    def start(self) -> None:
        set_up(self.site)
        wait_for_recovery(self.site, inv.HOSTS)
        self._calls_judged = len(self.site.record.read_calls())

    def run(self, case: Case) -> Outcome:
        site, start, clock = self.site, time.monotonic(), time.strftime("%H:%M:%S", time.gmtime())
        self.history.append(name_case(case))
        site.log(f"begins: {name_case(case)}")
        self.is_reusable = self._was_idle = False
        site.case = name_case(case)

        violations: list[Violation] = []
        ended = None
        try:
            for violation in self._play(case):
                violations.append(violation)
            ended = time.monotonic()
            wait_for_recovery(site, {host for event in case for host in event.hosts})
            self.is_reusable = not any(event.is_final for event in case)
        except RecoveryError as error:
            violations.append(error.violation)
        except STEP_ERRORS as error:
            violations.append(Violation("step", str(error).strip()))

        calls = site.record.read_calls()[self._calls_judged :]
        executions = site.record.read_executions()[self._executions_judged :]
        self._calls_judged += len(calls)
        self._executions_judged += len(executions)
        violations += [*judge_calls(calls, site.timeline, start), *judge_executions(executions)]

        now, failed = time.monotonic(), sum(bool(call.failure) for call in calls)
        times = f"{(ended or now) - start:.0f} s and {now - (ended or now):.0f} s to recover"
        summary = f"{site.directory.name} at {clock}, {times}, {failed} of {len(calls)} calls failed"
        if self._was_idle:
            summary += ", the link was unused"
        if (delay := max((call.delay for call in calls), default=0)) > OVERLOAD_SECONDS:
            summary += f", host overloaded: calls began up to {delay:.1f} s late"
        return Outcome(violations, summary)

    def _play(self, case: Case) -> Iterator[Violation]:
        with contextlib.ExitStack() as events:
            effects = []
            for event in case:
                effects.append(events.enter_context(contextlib.contextmanager(event.steps)(self.site)))
                if event.is_procedure and event is not case[-1]:
                    # Its remaining commands wait until the registry is over the other event.
                    events.callback(wait_until_none, self.site, "recovery", self._change_policy)

            start, seconds = time.monotonic(), max(event.seconds for event in case)
            if seconds < LASTING:
                time.sleep(seconds)
                return

            time.sleep(BRIEF)
            yield from (Violation("change", error.strip()) for error in self._change_policy())
            sleep_until(start + IDLE_SECONDS)
            self._was_idle = all(has_effect and not has_effect() for has_effect in effects)
            if not self._was_idle:
                sleep_until(start + seconds)
                yield from check_diagnosis(self.site)

    def _change_policy(self) -> list[str]:
        """Traffic alone would not show that a proxy gets no more updates."""
        broken = self.site.timeline.find_broken(time.monotonic())
        regions = [host.region for host in inv.find_hosts(inv.OPERATOR) if reaches_majority(host, broken)]
        return self.site.forbid_new_path(regions)


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
