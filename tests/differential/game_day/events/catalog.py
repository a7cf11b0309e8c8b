"""All events, and the choice of those to run."""

import fnmatch
import itertools
import random

from differential.game_day import inventory as inv
from differential.game_day.events import faults, machine_procedures, registry_procedures, traffic_procedures  # noqa: F401
from differential.game_day.events.event import PROCEDURES, Event
from differential.mesh import SetupError

# One event, or a second one that happens while the first lasts.
Case = tuple[Event, ...]

EVENTS = {it.name: it for it in (*faults.list_process_faults(), *faults.list_network_faults(), *PROCEDURES)}

# What CI runs.
DEFAULT = [
    "firewall/eu-registry-1:15013/both",
    "upgrade/eu-clerk.proxy",
    "upgrade/eu-ingress.ingress",
    "upgrade/ap-gateway.gateway",
    "upgrade/eu-egress.egress-gateway",
    "upgrade/eu-db.proxy",
    "kill/eu-gateway-1.gateway",
    "kill/eu-web-1.proxy",
    "procedure/restore-after-12-hours",
]


def name_case(case: Case) -> str:
    return "+".join(event.name for event in case)


def select_cases(patterns: list[str]) -> list[Case]:
    cases: list[Case] = []
    for pattern in patterns:
        matches = [fnmatch.filter(EVENTS, part) for part in pattern.split("+")]
        if not all(matches):
            raise SetupError(f"no event matches {pattern}; see --only '*' --list")
        cases += [tuple(EVENTS[name] for name in names) for names in itertools.product(*matches)]
    return list(dict.fromkeys(cases))


def keep_representatives(cases: list[Case]) -> list[Case]:
    first: dict[object, Case] = {}
    for case in cases:
        first.setdefault(tuple(event.likeness for event in case), case)
    return list(first.values())


def draw_pair(events: list[Event], seed: str) -> Case:
    """Draws the role first, or most pairs would be two of the many blocked links."""
    alike: dict[object, list[Event]] = {}
    for event in events:
        alike.setdefault(event.likeness, []).append(event)
    nodes = {host.name for host in inv.find_hosts(inv.REGISTRY)}

    draw = random.Random(seed)
    for _ in range(1000):
        a, b = (draw.choice(group) for group in draw.choices(list(alike.values()), k=2))
        if a.hosts & b.hosts or a.is_final or b.is_final or a.is_procedure:
            continue
        if b.is_procedure and a.hosts & nodes:
            # The procedure's commands need the registry, so the fault comes between them.
            return b, a
        return (a, b) if a.seconds >= b.seconds else (b, a)
    raise SetupError("the selected events make no pair; select faults of several machines")
