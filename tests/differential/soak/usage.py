"""Samples what the processes use, and decides whether it grew."""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from statistics import median_low

from differential.mesh import Daemon, fetch_page

# Growth that counts as noise: an amount, and a share of the first value. Allocators keep freed pages, and the number
# of draining connections varies.
TOLERANCES = {"memory KiB": (512, 0.05), "descriptors": (4, 0.0), "threads": (2, 0.0), "tasks": (8, 0.1)}


def sample_usage(daemon: Daemon) -> dict[str, int]:
    return sample_process(daemon.pid) | {"tasks": int(read_metric(daemon, "isthmus_tasks"))}


def sample_process(pid: int) -> dict[str, int]:
    """Memory is anonymous memory: the kernel loads and drops the pages of the binary as it likes."""
    status = dict(re.findall(r"^(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE))
    return {
        "memory KiB": int(status["RssAnon"]) + int(status["VmSwap"]),
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "threads": int(status["Threads"]),
    }


def compare_sixths(resource: str, samples: Sequence[int]) -> tuple[int, int, bool]:
    """Returns the medians of the second and the last sixth, and whether the difference is growth."""
    sixth = len(samples) // 6
    first, last = median_low(samples[sixth : 2 * sixth]), median_low(samples[-sixth:])
    amount, share = TOLERANCES[resource]
    return first, last, last - first > amount + share * first


def read_metric(daemon: Daemon, name: str, label: str = "") -> float:
    """Sums the series of a metric whose labels contain `label`."""
    series = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", fetch_page(daemon.metrics, "/metrics")[1], re.MULTILINE)
    return sum(float(value) for labels, value in series if label in labels)
