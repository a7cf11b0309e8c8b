"""Violations that are understood and not fixed yet. They are printed, but fail no run. Remove a row with its fix."""

import re
from typing import NamedTuple


class Gap(NamedTuple):
    """`event` and `violation` are regular expressions for the beginning of each."""

    event: str
    violation: str
    description: str


GAPS = [
    Gap(
        "pause/|starve/|block/|firewall/",
        r"doctor-noisy: after \d+ s, (\w+ reports service-degraded: [^;]* get only probes; \w+ serves \d+ %(; |$))+$",
        "after a hang, a client with little traffic can take over 30 s to return to the recovered region",
    ),
]


def find_gap(case: str, violation: str) -> Gap | None:
    for gap in GAPS:
        if re.match(gap.violation, violation) and any(re.match(gap.event, event) for event in case.split("+")):
            return gap
    return None
