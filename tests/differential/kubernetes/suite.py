"""Starts one cluster and runs the scenarios in it, several at a time."""

import argparse
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from differential.differences import Differences
from differential.kubernetes.cluster import Cluster
from differential.kubernetes.namespace import Namespace
from differential.kubernetes.scenarios import (
    admission,
    consul,
    eureka,
    first_calls,
    grammar,
    guardrails,
    headless,
    identity,
    membership,
    migration,
    network_policies,
    new_routes,
    operations,
    outages,
    own_tls,
    personal_data,
    providers,
    restore,
    routing,
    scale,
    sentinel,
    single_writer,
)
from differential.mesh import SetupError

# The longest come first.
CONCURRENT: dict[str, Callable[[Namespace], None]] = {
    "redis-sentinel": sentinel.fail_over,
    "network-policies": network_policies.check_sidecars,
    "probes": membership.fail_probes,
    "single-writer": single_writer.move_primary,
    "types": routing.call_service_types,
    "terminating": membership.terminate_pods,
    "traffic-policy": routing.keep_traffic_local,
    "stateful-set": headless.call_stateful_set,
    "selectors": membership.change_selectors,
    "pod-address": routing.call_pod_addresses,
    "headless": headless.call_headless,
    "consul": consul.register_pods,
    "eureka": eureka.register_pods,
    "personal-data": personal_data.tag_services,
    "mixed": membership.mix_pods,
    "last-sidecar": membership.remove_last_sidecar,
    "endpoint-slices": membership.write_endpoint_slices,
    "not-ready-addresses": headless.publish_unready_addresses,
    "many-addresses": headless.resolve_many_addresses,
    "readiness-gate": membership.close_readiness_gate,
    "policy-selector": membership.select_policies,
    "account-names": identity.use_long_accounts,
    "own-tls": own_tls.use_secret,
    "affinity": routing.keep_affinity,
    "large-objects": routing.exceed_limits,
    "udp": routing.send_datagrams,
    "migrate": migration.read_cluster,
    "viewer": operations.act_as_viewer,
    "invalid-rule": admission.apply_rules,
}
# These change the installation, so they run alone, in this order.
EXCLUSIVE: dict[str, Callable[[Namespace], None]] = {
    "topology-hints": routing.follow_topology_hints,
    "registry-down": routing.stop_registry,
    "first-calls": first_calls.call_without_registry,
    "webhook-down": outages.stop_webhook,
    "guardrail": guardrails.override_permissive,
    "check": operations.check_installation,
    "restricted": admission.run_restricted,
    "cni-agent-down": admission.stop_cni_agent,
    "custom-ca": identity.sign_through_kubernetes,
}
SCENARIOS = CONCURRENT | EXCLUSIVE
# These take minutes, so they run only by name, one after the other.
API_OUTAGES: dict[str, Callable[[Namespace], None]] = {
    "api-errors": lambda space: outages.inject_api_fault(space, "errors", 20),
    "api-slow": lambda space: outages.inject_api_fault(space, "slow", 40),
    "api-expired": lambda space: outages.inject_api_fault(space, "expired", 20),
    "api-silent": lambda space: outages.inject_api_fault(space, "silent", 55),
    "api-down": outages.stop_api_server,
}
RESTORES: dict[str, Callable[[Namespace], None]] = {
    "recreated": restore.recreate_region,
    "restore": restore.restore_one_node,
    "restore-three": restore.restore_three_nodes,
}
OPTIONAL: dict[str, Callable[[Namespace], None]] = {
    "hung-sidecar": membership.stop_sidecar,
    "demoted-writer": single_writer.avoid_demoted_pod,
    "openshift": providers.reject_user_ids,
    "autopilot": providers.reject_net_admin,
}
# Each of these runs only by itself.
MEASUREMENTS: dict[str, Callable[[Namespace, argparse.Namespace], None]] = {
    "scale": lambda space, args: scale.measure(space, args.pods, args.seconds, args.seed),
    "generated-names": grammar.use_generated_names,
    "kube-router": lambda space, _: network_policies.compare_with_kube_router(space),
    "new-routes": lambda space, args: new_routes.measure(space, args.routes, args.seed),
}
CHOICES = f"some of {', '.join(SCENARIOS | API_OUTAGES | RESTORES | OPTIONAL)}; or one of {', '.join(MEASUREMENTS)}"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = f"--only takes scenarios, separated by commas: {CHOICES}"
    parser.add_argument("--jobs", type=int, default=5, help="scenarios that run at once (default: %(default)s)")
    parser.add_argument(
        "--timeout", type=float, default=45, help="seconds until a difference counts (default: %(default)s)"
    )
    parser.add_argument("--pods", type=int, default=10_000, help="pods in `scale` (default: %(default)s)")
    parser.add_argument("--routes", type=int, default=3_000, help="routes in `new-routes` (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=120, help="how long `scale` measures (default: %(default)s)")


def run(args: argparse.Namespace) -> int:
    names = args.only.split(",") if args.only else list(SCENARIOS)
    scenarios, exclusive = (
        SCENARIOS | API_OUTAGES | RESTORES | OPTIONAL,
        [*EXCLUSIVE, *API_OUTAGES, *RESTORES, *OPTIONAL],
    )
    if args.only in MEASUREMENTS:
        scenarios, exclusive = {args.only: lambda space: MEASUREMENTS[args.only](space, args)}, names
    if unknown := [name for name in names if name not in scenarios]:
        raise SetupError(f"unknown scenario {unknown[0]}; use {CHOICES}")
    differences, started = Differences(args), time.monotonic()
    cluster = Cluster(args.isthmus, args.directory, has_api_proxy=any(name in API_OUTAGES for name in names))
    cluster.install()
    print(f"cluster: ready ({time.monotonic() - started:.0f} s)", flush=True)

    def run_scenario(name: str) -> None:
        space, started = Namespace(cluster, name, differences, args.timeout), time.monotonic()
        try:
            scenarios[name](space)
        except SetupError as error:
            space.report("cannot continue", str(error))
        space.remove_pods()
        differences.count_case()
        print(f"{name}: {'same' if space.is_same else 'different'} ({time.monotonic() - started:.0f} s)", flush=True)

    with ThreadPoolExecutor(args.jobs) as pool:
        list(pool.map(run_scenario, [name for name in CONCURRENT if name in names]))
    for name in exclusive:
        if name in names:
            run_scenario(name)
    return differences.report()
