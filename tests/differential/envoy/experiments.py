"""Runs one case through one mesh. Cases for traffic policies send several requests, and summarize the results."""

import asyncio
import dataclasses
import re
import time
from collections.abc import Callable

from differential.envoy.application import Record
from differential.envoy.client import STUCK_SECONDS, send_request
from differential.envoy.scenario import Outcome, Request

SPREAD_REQUESTS = 6
# Enough for each of three endpoints to get more than the five errors that Envoy tolerates by default.
EJECT_REQUESTS = 21


async def observe(condition: Callable[[], object]) -> None:
    """Returns when the condition holds or the case is stuck. The comparison then finds what is missing."""
    deadline = time.monotonic() + STUCK_SECONDS
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.005)


async def _measure_spread(port: int, request: Request, case: str, record: Record) -> Outcome:
    """Repeats a request, with the affinity cookie once the proxy has set one."""
    first = await send_request(port, request, case)
    cookie = first.header("set-cookie")
    if cookie:
        pair = cookie.partition(";")[0]
        headers = [(name, f"{value}; {pair}" if name == "cookie" else value) for name, value in request.headers]
        request = dataclasses.replace(request, headers=headers)
    later = [await send_request(port, request, case) for _ in range(SPREAD_REQUESTS - 1)]
    # Not the exact shares: Isthmus restarts its rotation whenever it rebuilds a route.
    spread = "one endpoint" if len({delivery.endpoint for delivery in record.deliveries}) == 1 else "several endpoints"
    attributes = sorted(re.sub(r"=[^;]*", "", cookie, count=1).lower().replace(" ", "").split(";"))
    cookies = sum(bool(outcome.header("set-cookie")) for outcome in [first, *later])
    return dataclasses.replace(
        first, summary=f"{len(record.deliveries)} requests to {spread}, {cookies} cookies {attributes}"
    )


async def _saturate(port: int, request: Request, case: str, record: Record) -> Outcome:
    """Fills the limit with requests that the application holds, then sends one more than may wait."""
    request = dataclasses.replace(request, headers=[("x-hold", "1")])
    tasks: list[asyncio.Task[Outcome]] = []
    for _ in range(request.held):
        tasks.append(asyncio.create_task(send_request(port, request, case)))
        await observe(lambda: len(record.deliveries) == len(tasks) or tasks[-1].done())
    tasks += [asyncio.create_task(send_request(port, request, case)) for _ in range(request.extra)]
    await observe(lambda: any(task.done() for task in tasks) or len(record.deliveries) > request.held)
    concurrent = len(record.deliveries)
    record.released.set()
    outcomes = await asyncio.gather(*tasks)
    statuses = sorted(outcome.status for outcome in outcomes)
    return dataclasses.replace(outcomes[0], summary=f"{concurrent} concurrent requests, statuses {statuses}")


async def _count_errors(port: int, request: Request, case: str, record: Record) -> Outcome:
    outcomes = [await send_request(port, request, case) for _ in range(EJECT_REQUESTS)]
    errors = sum(outcome.status != 200 for outcome in outcomes)
    return dataclasses.replace(outcomes[-1], summary=f"{errors} errors in {len(record.deliveries)} attempts")


async def run_case(port: int, request: Request, case: str, record: Record) -> Outcome:
    """The outcome shares the record's lists, so it also shows mirrored requests that arrive later."""
    experiment = {"spread": _measure_spread, "saturate": _saturate, "eject": _count_errors}.get(request.mode)
    outcome = await (experiment(port, request, case, record) if experiment else send_request(port, request, case))
    outcome.deliveries, outcome.mirrored = record.deliveries, record.mirrored
    return outcome
