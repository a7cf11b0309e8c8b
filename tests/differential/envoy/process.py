"""Runs a stock Envoy with one worker thread."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

from differential.mesh import Daemon


@contextlib.contextmanager
def start_envoy(executable: str, bootstrap: object, config: Path, admin: int) -> Iterator[Daemon]:
    config.write_text(json.dumps(bootstrap))
    log = config.with_suffix(".log")
    options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "-c", str(config)]
    with log.open("wb") as output, subprocess.Popen([executable, *options], stdout=output, stderr=output) as process:
        try:
            yield Daemon("envoy", process, config, log, admin, admin)
        finally:
            process.kill()
