"""Runs the checks in one mesh, and deletes the objects of each before the next."""

import argparse

from differential.checks import Groups, describe_checks, run_check, select_checks
from differential.istio_tasks import (
    authentication,
    authorization,
    egress,
    egress_gateway,
    inference,
    ingress,
    locality,
    rate_limits,
    routing,
    tracing,
)
from differential.istio_tasks.site import Site
from differential.mesh import require_tools

GROUPS: Groups[Site] = {
    "default": {
        "request-routing": routing.check_request_routing,
        "fault-injection": routing.check_fault_injection,
        "traffic-shifting": routing.check_traffic_shifting,
        "tcp-traffic-shifting": routing.check_tcp_traffic_shifting,
        "request-timeouts": routing.check_request_timeouts,
        "circuit-breaking": routing.check_circuit_breaking,
        "mirroring": routing.check_mirroring,
        "locality-distribution": locality.check_distribution,
        "cluster-subsets": locality.check_cluster_subsets,
        "locality-failover": locality.check_failover,
        "cluster-local": locality.check_cluster_local,
        "ingress-gateways": ingress.check_ingress_gateways,
        "secure-gateways": ingress.check_secure_gateways,
        "terminate-mode": ingress.check_terminate_mode,
        "sni-passthrough": ingress.check_sni_passthrough,
        "kubernetes-ingress": ingress.check_kubernetes_ingress,
        "gateway-api": ingress.check_gateway_api,
        "inference-pool": inference.check_inference_pool,
        "missing-pool": inference.check_missing_pool,
        "external-services": egress.check_external_services,
        "service-entry-parent": egress.check_service_entry_parent,
        "tls-origination": egress.check_tls_origination,
        "wildcard-hosts": egress.check_wildcard_hosts,
        "https-proxy": egress.check_https_proxy,
        "egress-gateway-http": egress_gateway.check_http,
        "egress-gateway-https": egress_gateway.check_https,
        "egress-gateway-wildcard": egress_gateway.check_wildcard,
        "egress-gateway-origination": egress_gateway.check_tls_origination,
        "credential-name": egress.check_credential_name,
        "egress-gateway-istio-mutual": egress_gateway.check_istio_mutual,
        "egress-gateway-terminate-mode": egress_gateway.check_terminate_mode,
        "egress-gateway-credential": egress_gateway.check_credential_name,
        "authentication-policy": authentication.check_authentication_policy,
        "mtls-migration": authentication.check_mtls_migration,
        "claim-to-header": authentication.check_claim_to_header,
        "claim-routing": authentication.check_claim_routing,
        "plugged-in-ca": authentication.check_plugged_in_ca,
        "minimum-tls-version": authentication.check_minimum_tls_version,
        "sidecar-tls-termination": ingress.check_sidecar_tls_termination,
        "sidecar-listeners": ingress.check_sidecar_listeners,
        "forwarded-client-certificate": ingress.check_forwarded_client_certificate,
        "authz-http": authorization.check_http,
        "authz-service-target": authorization.check_service_target,
        "authz-tcp": authorization.check_tcp,
        "authz-jwt": authorization.check_jwt,
        "authz-custom": authorization.check_custom,
        "authz-deny": authorization.check_deny,
        "authz-ingress": authorization.check_ingress,
        "authz-dry-run": authorization.check_dry_run,
        "trust-domain-migration": authorization.check_trust_domain_migration,
        "global-rate-limit": rate_limits.check_global,
        "local-rate-limit": rate_limits.check_local,
    },
    "tracing": {"jaeger": tracing.check_otlp, "jaeger-zipkin": tracing.check_zipkin},
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    describe_checks(parser, GROUPS)


def run(args: argparse.Namespace) -> int:
    return run_in_one_site(args, GROUPS)


def run_in_one_site(args: argparse.Namespace, groups: Groups[Site]) -> int:
    require_tools("nft", "openssl")
    checks = {name: check for group in groups.values() for name, check in group.items()}
    names, passed = select_checks(args.only or "default", groups), 0
    with Site(args.isthmus, args.directory) as site:
        site.start()
        for name in names:
            passed += run_check(name, checks[name], site)
            site.check_alive()
            site.reset()
    print(f"{passed} of {len(names)} checks passed")
    return int(passed < len(names))
