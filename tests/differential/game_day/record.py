"""The clients' own record: a file to which every program appends a line for each call."""

import json
import os
from dataclasses import dataclass, field
from pathlib import Path

CALLS_FILE = "calls.jsonl"
# A line for each time that an application ran a POST.
EXECUTIONS_FILE = "executions.txt"
# The path that the operators forbade last.
FORBIDDEN_FILE = "forbidden.txt"


@dataclass
class Failure:
    """The innermost step that failed in a chain of calls. `since` is when it began, or when its stream was opened."""

    caller: str
    target: str
    error: str
    since: float
    is_lookup: bool = False
    # For a stream that was already open, when it last worked.
    stream_worked: float | None = None


@dataclass
class Call:
    """Times are those of the monotonic clock, which all machines share."""

    client: str
    kind: str
    target: str
    number: int
    start: float
    # How much later than planned it began.
    delay: float
    end: float = 0
    failure: Failure | None = None
    # What the response said: the server's name, an order's ID, or a forbidden path that was served.
    result: dict[str, str] = field(default_factory=dict)

    @property
    def probe(self) -> str:
        return f"{self.client} {self.kind} {self.target}"


def append_line(name: str, line: str) -> None:
    with open(Path(os.environ["RECORD"], name), "a") as file:
        file.write(line + "\n")


class Record:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._calls: list[Call] = []
        self._offset = 0
        for name in (CALLS_FILE, EXECUTIONS_FILE):
            (directory / name).touch()
            (directory / name).chmod(0o666)

    def read_calls(self) -> list[Call]:
        """All finished calls, in the order of their end."""
        with open(self.directory / CALLS_FILE, "rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self._offset += len(line) + 1
                fields = json.loads(line)
                self._calls.append(Call(**fields | {"failure": fields["failure"] and Failure(**fields["failure"])}))
        return self._calls

    def read_executions(self) -> list[str]:
        return (self.directory / EXECUTIONS_FILE).read_text().splitlines()
