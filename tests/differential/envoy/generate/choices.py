"""Random choices that the generators share."""

import random
from collections.abc import Callable, Sequence

from differential.envoy.scenario import Json, Request
from differential.envoy.topology import DOMAIN_SUFFIX, Workload

METHODS = ("GET", "GET", "GET", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "HEAD")
PLAIN_PATHS = (
    *("/", "/api", "/api/", "/api/v1", "/api/v1/items", "/api/v1/items/42", "/api/v2/items/7/tags", "/apiary"),
    *("/API/v1", "/admin", "/admin/users", "/Admin", "/static/app.js", "/a%20b", "/caf%C3%A9"),
)
UNUSUAL_PATHS = (
    *("/x/../admin", "/api/./v1", "/%61dmin", "/api/%2e%2e/admin", "/api\\v1", "/../api", "/api/v1/..", "/caf%c3%a9"),
    *("//admin", "/api//v1", "/api%2Fv1", "/admin;x=1", "/api/v1/%7Eme", "/api/a:b@c,d"),
)


class Choices(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def some[T](self, items: Sequence[T], most: int = 2) -> list[T]:
        """Between one and `most` distinct items."""
        return self.sample(items, self.randint(1, min(most, len(items))))

    def several[T](self, make: Callable[[], T], most: int = 2) -> list[T]:
        return [make() for _ in range(self.randint(1, most))]

    def fields(self, **options: tuple[float, Callable[[], object]]) -> Json:
        """Includes each field with its probability."""
        return {name: make() for name, (probability, make) in options.items() if self.chance(probability)}

    def path(self) -> str:
        return self.choice(UNUSUAL_PATHS if self.chance(0.12) else PLAIN_PATHS)

    def request(self, caller: Workload, host: str, port: int) -> Request:
        """A GET request that names the service in one of the ways that Kubernetes resolves."""
        short = host.removesuffix(DOMAIN_SUFFIX)
        names = [short, short, host, f"{short}.svc"]
        if short.endswith(f".{caller.namespace}"):
            names.append(short.partition(".")[0])
        name = self.choice(names)
        name = name.upper() if self.chance(0.04) else name
        return Request(caller, host, port, name if port == 80 and self.chance(0.8) else f"{name}:{port}")
