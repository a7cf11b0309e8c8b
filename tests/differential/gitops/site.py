"""Regions with one service and its callers, and helpers for apply sets."""

import json
import os
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

from differential.checks import call, eventually, expect
from differential.mesh import Mesh, Proxy, Service
from differential.servers import BackgroundServer, HttpHandler

Object = dict[str, Any]


def build_object(group: str, kind: str, name: str, spec: Object, namespace: str = "shop") -> Object:
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": group, "kind": kind, "metadata": metadata, "spec": spec}


def build_policy(name: str, action: str, rule: Object, namespace: str = "shop") -> Object:
    spec = {"action": action, "rules": [rule]}
    return build_object("security.istio.io/v1", "AuthorizationPolicy", name, spec, namespace)


def deny_paths(name: str, *paths: str, namespace: str = "shop") -> Object:
    return build_policy(name, "DENY", {"to": [{"operation": {"paths": paths}}]}, namespace)


def to_yaml(*objects: Object) -> str:
    return "\n---\n".join(map(json.dumps, objects))


def get_status(client: Proxy, path: str) -> int:
    return call(client, f"http://pay.shop{path}")[0]


def wait_for_status(client: Proxy, path: str, status: int) -> None:
    eventually(f"{client.name} requests {path}", partial(get_status, client, path), status)


@contextmanager
def steady_traffic(expected: Mapping[tuple[Proxy, str], int]) -> Iterator[None]:
    """Sends each request again and again, and fails if any gets another status."""
    stop = threading.Event()

    def count(client: Proxy, path: str) -> Counter[int]:
        statuses = Counter([get_status(client, path)])
        while not stop.wait(0.005):
            statuses[get_status(client, path)] += 1
        return statuses

    for (client, path), status in expected.items():
        wait_for_status(client, path, status)
    with ThreadPoolExecutor(len(expected)) as pool:
        counts = {request: pool.submit(count, *request) for request in expected}
        try:
            yield
        finally:
            stop.set()
    for (client, path), future in counts.items():
        expect(f"{client.name} {path}: {future.result()}", set(future.result()), {expected[client, path]})
    print(f"       {sum(it.result().total() for it in counts.values())} requests, none with a wrong status")


class Site(Mesh):
    def start(self, region: str, *callers: str) -> list[Proxy]:
        self.start_region(region)
        service = Service("pay", 80, BackgroundServer(HttpHandler).port)
        self.start_proxy(region, "pay", "shop", services=[service], labels={"app": "pay", "version": "v1"})
        return [self.start_proxy(region, name, "shop") for name in callers]

    def run(self, code: int, *args: str, stdin: str = "") -> str:
        """Runs a command in `eu`, checks its exit code, and returns all its output."""
        done = self.try_cli("eu", *args, input=stdin)
        expect(f"isthmus {' '.join(args)}\n{done.stdout}{done.stderr}", done.returncode, code)
        return done.stdout + done.stderr

    def sync(self, code: int, name: str, text: str, *flags: str, command: str = "apply") -> str:
        return self.run(code, command, "-f", "-", "--applyset", name, "--prune", *flags, stdin=text)

    def also(self, *regions: str) -> list[str]:
        return [f"--also-credentials={self.cli_environment(it)['ISTHMUS_CREDENTIALS']}" for it in regions]

    def list_names(self, kind: str = "ap", region: str = "eu") -> set[str]:
        return {it["metadata"]["name"] for it in self.query(region, "get", kind)["items"]}

    def script_environment(self) -> dict[str, str]:
        """Has `isthmus` on the PATH, with a timeout for busy machines."""
        wrapper = self.directory / "bin/isthmus"
        wrapper.parent.mkdir()
        wrapper.write_text(f'#!/bin/sh\nexec "{self.isthmus.absolute()}" --timeout 60s "$@"\n')
        wrapper.chmod(0o755)
        return self.cli_environment("eu") | {"PATH": f"{wrapper.parent}:{os.environ['PATH']}"}
