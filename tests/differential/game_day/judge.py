"""Judges the clients' record against the timeline. It knows no event, and asks Isthmus nothing."""

import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from differential.game_day.inventory import FORBIDDEN_SERVICE, HOSTS
from differential.game_day.record import Call, Failure
from differential.game_day.routes import can_order, find_routes, has_redundancy, reaches_majority
from differential.game_day.timeline import Loss, Timeline

# How long a new policy may take to reach a proxy, which may have to find another node first.
PROPAGATION_SECONDS = 15
# Every probe must have succeeded for this long.
WELL_SECONDS = 2
# More than all timeouts of a call together.
LONGEST_CALL_SECONDS = 30


class Violation(NamedTuple):
    """README.md lists the rules."""

    rule: str
    text: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.text}"


def is_excused(call: Call, failure: Failure, timeline: Timeline) -> bool:
    routes = find_routes(failure.caller, failure.target, failure.is_lookup)
    for outage in timeline.find_unsettled(failure.stream_worked or call.start, call.end):
        broken = timeline.find_broken(outage.start)
        if not has_redundancy(routes, broken):
            return True
        # An outer step can give up before the one that has no route.
        if (
            call.kind == "order"
            and not failure.is_lookup
            and not can_order(HOSTS[failure.caller], failure.target, broken)
        ):
            return True

        if outage.loss is Loss.PLANNED:
            was_in_flight = failure.stream_worked is not None and failure.since < outage.repaired
        else:
            was_in_flight = failure.since < outage.start + outage.loss.value
        if was_in_flight and any(outage.parts & route for route in routes):
            return True
    return False


def has_passed(call: Call) -> bool:
    return call.target == FORBIDDEN_SERVICE and bool(call.result)


def may_pass(call: Call, timeline: Timeline) -> bool:
    """Whether the server cannot have known yet that the call is forbidden."""
    server, path = HOSTS.get(call.result["server"]), call.result["path"]
    if not server or path not in timeline.denials:
        return False
    if not (known := timeline.denials[path].get(server.region)):
        return True

    for outage in timeline.find_unsettled(known, known + PROPAGATION_SECONDS):
        if not reaches_majority(server, timeline.find_broken(outage.start)):
            known = max(known, outage.settled)
    return call.start < known + PROPAGATION_SECONDS


def judge_calls(calls: list[Call], timeline: Timeline, origin: float) -> Iterator[Violation]:
    """Reports calls that went wrong alike together, with times since `origin`."""
    groups: dict[tuple[str, str], list[Call]] = defaultdict(list)
    for call in calls:
        if (failure := call.failure) and not is_excused(call, failure, timeline):
            rule = "lookup" if failure.is_lookup else "stream" if failure.stream_worked else "request"
            groups[rule, f"{failure.caller} -> {failure.target}"].append(call)
        elif has_passed(call) and not may_pass(call, timeline):
            groups["forbidden", f"{call.client} -> {call.result['server']}"].append(call)

    for (rule, step), group in sorted(groups.items()):
        starts = [call.start - origin for call in group]
        kinds = ", ".join(f"{count} {kind}" for kind, count in Counter(call.kind for call in group).items())
        error = Counter(it.failure.error if it.failure else "served" for it in group).most_common(1)[0][0]
        yield Violation(rule, f"{step}: {kinds}, from {min(starts):.1f} s to {max(starts):.1f} s: {error}")


def judge_executions(executions: list[str]) -> Iterator[Violation]:
    if repeated := [line for line, count in Counter(executions).items() if count > 1]:
        yield Violation("repeated", f"{len(repeated)} POSTs ran twice, such as {repeated[0]}")


def list_calls_since(calls: list[Call], moment: float) -> list[Call]:
    return calls[bisect.bisect(calls, moment, key=lambda call: call.end) :]


def group_by_probe(calls: list[Call]) -> dict[str, list[Call]]:
    groups: dict[str, list[Call]] = {
        f"{host.name} {probe.kind} {probe.target}": [] for host in HOSTS.values() for probe in host.role.probes
    }
    for call in calls:
        groups[call.probe].append(call)
    return groups


def find_unwell(calls: list[Call], since: float, now: float) -> Iterator[str]:
    """Describes the probes that have not been succeeding lately, in calls begun after `since`."""
    for probe, group in group_by_probe(list_calls_since(calls, now - LONGEST_CALL_SECONDS)).items():
        numbers = {call.number for call in group if call.start > now - LONGEST_CALL_SECONDS}
        recent = [call for call in group if call.end > now - WELL_SECONDS]
        if bad := [call for call in recent if call.failure or has_passed(call)]:
            yield f"{probe}: {bad[-1].failure.error if bad[-1].failure else 'served'}"
        elif not any(call.start > max(since, now - LONGEST_CALL_SECONDS) for call in recent) or len(numbers) <= max(
            numbers
        ) - min(numbers):
            yield f"{probe}: a call is still waiting"


def find_failing(calls: list[Call], since: float) -> list[str]:
    """The probes of which most calls have failed since then, including the last."""
    groups = group_by_probe(list_calls_since(calls, since))
    return [
        probe
        for probe, group in groups.items()
        if sum(bool(call.failure) for call in group) > 0.8 * len(group) and group[-1].failure
    ]
