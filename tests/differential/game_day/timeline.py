"""What was done to the deployment, and when. Events state only this; the judge decides what it excuses."""

import contextlib
import enum
import math
import time
from collections.abc import Iterator
from dataclasses import dataclass

from differential.game_day.inventory import Part


class Loss(enum.Enum):
    """How a part goes away. The value is for how many seconds requests may still be sent to it, and be lost."""

    # It finishes its requests first. Only open streams are lost.
    PLANNED = 0
    # The kernel closes its connections.
    CRASH = 1
    # It stops responding. Three failed health checks take 9 s.
    SILENCE = 10


@dataclass
class Outage:
    parts: frozenset[Part]
    loss: Loss
    start: float
    repaired: float = math.inf
    # When the clients were next seen to be well.
    settled: float = math.inf


class Timeline:
    def __init__(self) -> None:
        self.outages: list[Outage] = []
        # For each forbidden path, when each region acknowledged the policy.
        self.denials: dict[str, dict[str, float]] = {}

    @contextlib.contextmanager
    def outage(self, loss: Loss, *parts: Part) -> Iterator[Outage]:
        self.outages.append(outage := Outage(frozenset(parts), loss, time.monotonic()))
        yield outage
        outage.repaired = time.monotonic()

    def find_broken(self, moment: float) -> set[Part]:
        return {part for it in self.outages if it.start <= moment < it.repaired for part in it.parts}

    def find_unsettled(self, start: float, end: float) -> list[Outage]:
        return [it for it in self.outages if it.start <= end and start < it.settled]

    def settle(self) -> None:
        now = time.monotonic()
        for outage in self.outages:
            if outage.repaired < now:
                outage.settled = min(outage.settled, now)
