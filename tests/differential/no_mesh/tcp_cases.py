"""Cases for TCP services, whose dialogs also run inside upgraded HTTP/1 connections."""

from random import Random

from differential.no_mesh import vocabulary
from differential.no_mesh.script import Case, Direction, Exchange, Send, Step, Wait

# First bytes that a proxy could mistake for a protocol that it knows.
GREETINGS = [
    b"220 mail.test ESMTP\r\n",
    b"SSH-2.0-OpenSSH_9.2\r\n",
    b"*1\r\n$4\r\nPING\r\n",
    b"GET / HTTP/1.1\r\nHost: other.test\r\n\r\n",
    b"GET",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    b"PROXY TCP4 192.0.2.7 192.0.2.8 1 2\r\n",
    b"\x16\x03\x01\x02\x00\x01",
    b"\x00",
]
ENDINGS = [
    "close",
    "send-and-close",
    "half-close",
    "half-close-then-reset",
    "reset",
    "reset-in-transfer",
    "slow-reader",
]


class Dialog:
    """The steps of both ends, by the direction in which each sends."""

    def __init__(self) -> None:
        self.steps: dict[Direction, list[Step]] = {"request": [], "response": []}
        self._sent = {"request": 0, "response": 0}

    def send(self, direction: Direction, data: bytes) -> None:
        self.steps[direction].append(Send(data))
        self._sent[direction] += len(data)

    def settle(self, direction: Direction) -> None:
        """The end that sends in `direction` waits until everything so far has arrived at both ends."""
        self.steps[direction] += [Wait("request", self._sent["request"]), Wait("response", self._sent["response"])]


def generate_dialog(random: Random, protocol: str) -> Case:
    """A few turns, which either end may begin, and one of `ENDINGS`."""
    dialog = Dialog()
    directions: list[Direction] = ["request", "response"]
    for turn in range(random.randrange(4)):
        direction = random.choice(directions)
        if turn:
            dialog.settle(direction)
        dialog.send(direction, vocabulary.generate_body(random) if turn else random.choice(GREETINGS))
    ending = random.choice(ENDINGS)
    first, second = random.sample(directions, 2)
    # Only a sender without anything to read may close at once.
    if ending != "send-and-close" or dialog.steps[second]:
        dialog.settle(first)
    if ending in ("send-and-close", "reset-in-transfer", "slow-reader"):
        dialog.send(
            first, (vocabulary.generate_body if ending == "send-and-close" else vocabulary.generate_bulk)(random)
        )
    if ending.startswith("half-close"):
        dialog.steps[first] += ["half-close", Wait(second, "end"), "close"]
        dialog.steps[second].append(Wait(first, "end"))
        dialog.send(second, vocabulary.generate_body(random))
        if ending == "half-close-then-reset":
            dialog.settle(second)
        dialog.steps[second].append("close" if ending == "half-close" else "reset")
    else:
        dialog.steps[first].append("reset" if ending.startswith("reset") else "close")
        dialog.steps[second] += [Wait(first, "end"), "close"]
    return Case(
        "tcp",
        f"{protocol} {ending}",
        [Exchange(b"", dialog.steps["request"], dialog.steps["response"])],
        slow_reader=first if ending == "slow-reader" else None,
        loses_data=ending == "reset-in-transfer",
    )
