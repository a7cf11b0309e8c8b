"""DestinationRules whose `trafficPolicy` has an effect that can be counted."""

from differential.envoy.generate.choices import Choices
from differential.envoy.generate.routes import SUBSETS, Generated
from differential.envoy.scenario import CASES_PER_SCENARIO, Json, make_object
from differential.envoy.topology import CALLERS, DOMAIN_SUFFIX, HTTP_PORTS, ROOT_NAMESPACE

ROUND_ROBIN: Json = {"simple": "ROUND_ROBIN"}
HASH_KEYS: tuple[Json, ...] = (
    {"httpHeaderName": "x-user"},
    {"httpQueryParameterName": "user"},
    {"useSourceIp": True},
    {"httpCookie": {"name": "user"}},
    {"httpCookie": {"name": "session", "ttl": "60s"}},
    {"httpCookie": {"name": "session", "ttl": "0s", "path": "/api"}},
)


def _route_to_subset(name: str, host: str, subset: str) -> Json:
    destinations = {port: {"host": host, "subset": subset, "port": {"number": port}} for port in HTTP_PORTS}
    rules = [{"match": [{"port": port}], "route": [{"destination": item}]} for port, item in destinations.items()]
    return make_object("VirtualService", "shop", name, {"hosts": [host], "http": rules})


def generate_load_balancing(rng: Choices, name: str, service: str) -> Generated:
    """Every level chooses round robin or a hash, so the spread of equal requests shows which level applies."""
    host = f"{service}.shop{DOMAIN_SUFFIX}"

    def balancer() -> Json:
        return {"loadBalancer": ROUND_ROBIN if rng.chance(0.4) else {"consistentHash": rng.choice(HASH_KEYS)}}

    def policy() -> Json:
        return balancer() | rng.fields(portLevelSettings=(0.4, lambda: [{"port": {"number": 8080}} | balancer()]))

    def rule(namespace: str, **spec: object) -> Json:
        return make_object("DestinationRule", namespace, name, {"host": host, "trafficPolicy": policy(), **spec})

    if rng.chance(0.5):
        subset = SUBSETS[1] | rng.fields(trafficPolicy=(0.7, policy))
        objects = [rule("shop", subsets=[subset]), _route_to_subset(name, host, "v2")]
    else:
        objects = [rule("shop", exportTo=rng.choice([["*"], ["."], [".", "blog"]])), rule(ROOT_NAMESPACE)]
        objects += [rule("blog", exportTo=["."])] if rng.chance(0.5) else []
    requests = [rng.request(rng.choice(CALLERS), host, rng.choice(HTTP_PORTS)) for _ in range(CASES_PER_SCENARIO)]
    for request in requests:
        user = f"user{rng.randrange(1000)}"
        request.mode, request.target = "spread", f"/api?user={user}"
        request.headers = [("x-user", user), ("cookie", f"theme=dark; user={user}")]
    return objects, requests


def generate_circuit_breaker(rng: Choices, name: str, service: str) -> Generated:
    host, held, pending = f"{service}.shop{DOMAIN_SUFFIX}", rng.randint(2, 4), rng.randint(0, 2)
    queue = {"tcp": {"maxConnections": held}, "http": {"http1MaxPendingRequests": pending}}
    pool = queue if pending else {"http": {"http2MaxRequests": held}}
    # One endpoint, because Envoy exceeds maxConnections to give each endpoint a connection.
    spec = {"host": host, "subsets": SUBSETS[:1], "trafficPolicy": {"connectionPool": pool}}
    requests = [rng.request(rng.choice(CALLERS), host, rng.choice(HTTP_PORTS)) for _ in range(CASES_PER_SCENARIO)]
    requests[0].mode, requests[0].held, requests[0].extra = "saturate", held, pending + 1
    return [make_object("DestinationRule", "shop", name, spec), _route_to_subset(name, host, "v1")], requests


def generate_outlier_detection(rng: Choices, name: str, service: str) -> Generated:
    host, counter = f"{service}.shop{DOMAIN_SUFFIX}", rng.choice(["consecutive5xxErrors", "consecutiveGatewayErrors"])
    detection = {counter: rng.randint(1, 4), "baseEjectionTime": "300s", "maxEjectionPercent": 50}
    spec = {"host": host, "trafficPolicy": {"loadBalancer": ROUND_ROBIN, "outlierDetection": detection}}
    requests = [rng.request(rng.choice(CALLERS), host, 80) for _ in range(CASES_PER_SCENARIO)]
    requests[0].mode, requests[0].method = "eject", "POST"
    requests[0].headers = [("x-faulty", f"backend-a={rng.choice([500, 502, 503])}")]
    return [make_object("DestinationRule", "shop", name, spec)], requests
