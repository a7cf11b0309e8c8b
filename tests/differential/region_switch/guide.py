"""Reads the commands of the guide, so that the test cannot drift from the page."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/guides/switch-regions.md"


class Guide:
    """Each section has at most one block of commands."""

    def __init__(self) -> None:
        self._blocks: dict[str, str] = {}
        heading = ""
        for title, block in re.findall(r"^#+ ([^\n]+)$|^```sh\n(.*?)^```$", PAGE.read_text(), re.M | re.S):
            heading = title or heading
            if block:
                assert heading not in self._blocks, f"{heading} has two blocks"
                self._blocks[heading] = block
        self.unused = set(self._blocks)

    def take(self, heading: str) -> str:
        self.unused.discard(heading)
        return self._blocks[heading]
