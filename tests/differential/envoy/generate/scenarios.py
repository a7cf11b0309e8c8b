"""Chooses each scenario's slot and topic."""

from differential.envoy.generate import access, rate_limits, routes, traffic_policies
from differential.envoy.generate.choices import Choices
from differential.envoy.scenario import Scenario
from differential.envoy.topology import NAMESPACE_SLOTS, OUTLIER_SERVICES, SERVICE_SLOTS, TEAMS

SCENARIOS_PER_BATCH = SERVICE_SLOTS + NAMESPACE_SLOTS
# The topics take turns, so that a short run has all of them. The lengths share no factor with the numbers of slots.
SERVICE_TOPICS = (
    *[routes.generate_http_routes] * 6,
    routes.generate_connection_routes,
    traffic_policies.generate_load_balancing,
    *[routes.generate_http_routes] * 4,
    *[routes.generate_delegates] * 3,
    traffic_policies.generate_circuit_breaker,
)
NAMESPACE_TOPICS = (
    *[access.generate_authorization, access.generate_authentication] * 3,
    routes.generate_wildcard_hosts,
    access.generate_external_authorization,
    *[access.generate_authorization, rate_limits.generate_rate_limit] * 2,
)


def generate_scenario(seed: int, number: int) -> Scenario:
    rng, name = Choices(f"{seed}/{number}"), f"scenario-{number}"
    batch, slot = divmod(number, SCENARIOS_PER_BATCH)
    if slot < SERVICE_SLOTS:
        for_service, service = SERVICE_TOPICS[(batch * SERVICE_SLOTS + slot) % len(SERVICE_TOPICS)], f"svc-{slot}"
        if slot == 0 and batch < OUTLIER_SERVICES:
            for_service, service = traffic_policies.generate_outlier_detection, f"fragile-{batch}"
        topic, (objects, requests) = for_service.__name__, for_service(rng, name, service)
    else:
        slot -= SERVICE_SLOTS
        for_workload = NAMESPACE_TOPICS[(batch * NAMESPACE_SLOTS + slot) % len(NAMESPACE_TOPICS)]
        topic, (objects, requests) = for_workload.__name__, for_workload(rng, name, TEAMS[slot])
    return Scenario(number, topic.removeprefix("generate_").replace("_", " "), objects, requests)
