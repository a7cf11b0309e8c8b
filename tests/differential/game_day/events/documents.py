"""Accounts for every guide and runbook, so that a new procedure cannot go untested unnoticed."""

import fnmatch
from collections.abc import Collection, Iterator
from pathlib import Path

DOCS = Path(__file__).parents[4] / "docs"

# The events that follow a page's steps, or cause what it describes and end it as the page says.
EVENTS = {
    "procedure/*restore*": "back-up-and-restore",
    "procedure/regain-the-quorum": "no-quorum authority-unavailable",
    "procedure/replace-a-node": "replace-a-node start-a-region",
    "procedure/restart-the-leader-on-a-full-disk": "disk-full disk-nearly-full",
    "procedure/rotate-the-authority": "rotate-the-authority authority-near-expiry",
    "procedure/move-under-an-external-ca": "external-ca",
    "procedure/revoke-*": "revocation stolen-credentials",
    "procedure/upgrade-a-region": "upgrade",
    "procedure/reload-*": "change-settings",
    "procedure/join-a-machine": "add-a-machine",
    "upgrade/*": "restart",
    "procedure/replace-a-lost-key": "recover-a-machine certificate-near-expiry",
    "procedure/reapply-flushed-capture-rules": "capture",
    "procedure/renew-the-site-certificate": "ingress ingress-certificate-invalid ingress-certificate-near-expiry",
    "procedure/change-and-roll-back-a-route": "rules",
    "procedure/roll-out-and-abort": "canary",
    "procedure/split-traffic-between-regions": "failover",
    "procedure/tighten-policies": "access guardrails ingress-filtering personal-data",
    "procedure/add-an-endpoint-without-a-proxy": "endpoints-without-a-proxy",
    "procedure/delegate-to-a-team": "teams",
    "procedure/change-a-quota": "quota-refusals",
    "procedure/investigate": "questions what-if objectives budget-shrinks",
    "procedure/repair-a-peering": "copies-differ federation-link-down",
    "procedure/remove-and-rejoin-a-peer": "join-regions retire-a-region",
    "procedure/*evacuate-a-region": "region-out federation-stale budget-burns",
    "procedure/drill-*": "run-a-drill drill-too-long",
    "down/*.registry": "node-down",
    "down/*.gateway": "gateway-down no-gateway",
    "down/*.app": "service-failing service-degraded",
    "pause/*.proxy": "subscriber-lag",
    "starve/*.registry": "leader-flapping slow-changes",
    "clock-*": "clock-skew changes-late-across-regions",
    "firewall/*:15012/*": "view-stale mass-loss-held",
}

# Why the other pages have no event.
REASONS = {
    "part of every event": "dns doctor egress-gateway",
    "needs Kubernetes": "cni ingress-kubernetes kind-lab kubernetes kubernetes-backups kubernetes-roles pod-addresses",
    "needs another suite's software": "clustered-stores consul eureka https-proxy oidc rate-limit-service spiffe",
    "has a suite of its own": "gitops multiple-active public-dns single-writer switch-regions",
    "another suite runs its commands": "hide-tenants jwt-svids logs-and-traces network-policies nomad opa waf",
    "changes no running deployment": "README dashboard grafana install migrate run-an-application sizing",
    "needs more load or a slower disk than this has": "connections-refused disk-slow memory-near-limit queue-full",
}


def find_unaccounted(events: Collection[str]) -> Iterator[str]:
    listed = {page for pages in (*EVENTS.values(), *REASONS.values()) for page in pages.split()}
    for page in sorted([*DOCS.glob("guides/*.md"), *DOCS.glob("runbooks/*.md")]):
        if page.stem not in listed:
            yield f"{page.relative_to(DOCS.parent)} has no event; list it in game_day/events/documents.py"
    for pattern in EVENTS:
        if not fnmatch.filter(events, pattern):
            yield f"no event matches {pattern} of game_day/events/documents.py"
