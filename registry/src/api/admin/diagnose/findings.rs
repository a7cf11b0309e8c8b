//! The problems that a node can tell by itself.

use std::collections::BTreeSet;

use mesh::model::View;
use proto::admin::v1::NodeFinding;

use crate::{node::context::NodeContext, store::catalog::CatalogState};

pub(super) fn list_findings(context: &NodeContext, state: &CatalogState, view: &View) -> Vec<NodeFinding> {
    let (mut findings, config) = (context.lockouts.list(state), &context.config);
    findings.extend(crate::operations::monitor::oidc_keys::list_oidc_findings(state));
    findings.extend(super::removed_peers::list_leftovers(state, view));
    findings.extend(context.lost_clients.list_findings());
    findings.extend(super::standbys::list_unreachable_standbys(
        state,
        context.replica.ejections().list(),
    ));
    findings.extend(context.history.list_findings());
    if config.serves_http_catalog && !config.listen.http.ip().is_loopback() && state.tenants().next().is_some() {
        findings.push(NodeFinding {
            name: "catalog-public".to_owned(),
            is_fault: false,
            seen: format!(
                "node {} shows every tenant's data on {}, without authentication",
                context.node, config.listen.http
            ),
            next: "set listen.http_catalog = false; health checks and metrics stay".to_owned(),
        });
    }
    findings.extend(super::addresses::list_lost_addresses(state, &config.region));
    findings.extend(super::addresses::list_lost_capture_rules(state));
    if context.usual_certificate_lifetime() < context.configured_certificate_lifetime() {
        findings.push(NodeFinding {
            name: "certificates-shortened".to_owned(),
            is_fault: false,
            seen: "certificates last only 1 h, because a proxy or peer is too old to enforce revocations".to_owned(),
            next: "upgrade it, or set certificates.lifetime = \"24h\" to outlast a registry outage anyway".to_owned(),
        });
    }
    // A region without any gateway has a finding of its own.
    if state.peers().next().is_some() && state.gateways().any(|it| it.region == config.region) {
        let counts = state
            .exports()
            .flat_map(|export| state.endpoint_counts().clusters(&export.service));
        let clusters: BTreeSet<_> = counts
            .filter(|(region, _, it)| **region == config.region && it.all > it.direct)
            .map(|(_, cluster, _)| cluster)
            .collect();
        findings.extend(
            clusters
                .into_iter()
                .filter(|it| view.gateways_into(it).next().is_none())
                .map(|cluster| NodeFinding {
                    name: "no-gateway".to_owned(),
                    is_fault: true,
                    seen: format!(
                        "cluster {cluster} has exported endpoints, but no gateway: other regions cannot reach them"
                    ),
                    next: format!(
                        "start a gateway with cluster = \"{cluster}\", or correct `cluster` in those proxies"
                    ),
                }),
        );
    }
    findings
}
