"""An event is a generator: it does something, yields while that lasts, and then ends it."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from differential.game_day.deployment import Deployment

# A fault can yield a function that is false while the fault has affected nothing, so that it need not last long.
Steps = Iterator[Callable[[], object] | None]

# Long enough for a few calls of each probe.
BRIEF = 3
# Longer than the time to notice silence plus a client's timeout.
LASTING = 20
# Longer than a lease and its grace period.
OUTLASTS_LEASES = 27


@dataclass(frozen=True)
class Event:
    name: str
    steps: Callable[[Deployment], Steps]
    # The machines that it acts on. The events of a pair share none.
    hosts: frozenset[str]
    seconds: float
    # Events with the same value do the same to parts of the same role.
    likeness: object
    is_procedure: bool = False
    # It changes the deployment for good, so it is in no pair, and the next event gets a new deployment.
    is_final: bool = False


PROCEDURES: list[Event] = []


def procedure(
    *hosts: str, seconds: float = BRIEF, is_final: bool = False
) -> Callable[[Callable[[Deployment], Steps]], None]:
    """Adds the event `procedure/FUNCTION-NAME`."""

    def add(steps: Callable[[Deployment], Steps]) -> None:
        name = f"procedure/{steps.__name__.replace('_', '-')}"
        PROCEDURES.append(Event(name, steps, frozenset(hosts), seconds, name, True, is_final))

    return add
