//! Fetches a drill's counters from this region and its peers, and serves the same query for peers. Two regions exchange
//! only the counters of the services that they share.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::model::RegionId;
use prost::Message;
use proto::{
    admin::v1::{self as pb, admin_client::AdminClient},
    federation::v1::{DrillTrafficAnswer, DrillTrafficQuery, Question, ServiceLoad},
    registry::v1::Traffic,
};

use crate::{
    measurements::{
        counts::{ROWS_MAX, is_known_region},
        load::complete_endpoint_loads,
    },
    node::{
        cluster_rpc::{NodeClients, query_nodes, region_loads},
        context::NodeContext,
    },
    store::catalog::CatalogState,
};

/// How long a region waits for its nodes. The rest of `PEER_TIMEOUT` is for the round trip between regions.
const NODE_TIMEOUT: Duration = Duration::from_millis(450);
const PEER_TIMEOUT: Duration = Duration::from_millis(900);
/// Size limit for the reports in a response, well below the message size at which the stream to the peer fails.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// Stands for the serving regions that a peer names but this region does not know.
pub(super) const OTHER_REGIONS: &str = "other-regions";

/// The services that this region and one peer export to each other.
#[derive(Default)]
pub(super) struct SharedServices {
    exported: BTreeSet<String>,
    imported: BTreeSet<String>,
}

impl SharedServices {
    pub(super) fn with_peer(state: &CatalogState, peer: &RegionId) -> Self {
        let mut shared = Self::default();
        for service in state.services() {
            if state.own_definition(&service.name).is_some() && state.export_audience(&service.name).includes(peer) {
                shared.exported.insert(service.name.to_string());
            }
            if service.origins.contains(peer) {
                shared.imported.insert(service.name.to_string());
            }
        }
        shared
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &String> {
        self.exported.union(&self.imported)
    }

    /// Removes the clients' counts of services that are not shared, and the endpoints' counts of those that are not in
    /// `served`.
    fn restrict(&self, answer: &mut DrillTrafficAnswer, served: &BTreeSet<String>) {
        let is_shared = |service: &String| self.exported.contains(service) || self.imported.contains(service);
        for rows in iter_traffic_tables(answer) {
            rows.retain(|row| is_shared(&row.service));
        }
        for report in &mut answer.reports {
            report.untagged.retain(is_shared);
            report.inbound.retain(|row| served.contains(&row.service));
        }
        answer.loads.retain(|load| served.contains(&load.service));
    }
}

fn iter_traffic_tables(answer: &mut DrillTrafficAnswer) -> impl Iterator<Item = &mut Vec<Traffic>> {
    answer.reports.iter_mut().flat_map(|report| {
        let baseline = report.baseline.iter_mut().map(|window| &mut window.traffic);
        baseline.chain([&mut report.traffic, &mut report.waiting])
    })
}

/// Responds to a peer about a drill that it runs.
pub(crate) async fn serve_peer_query(
    context: &NodeContext,
    peer: &RegionId,
    mut query: DrillTrafficQuery,
) -> DrillTrafficAnswer {
    query.origin = peer.to_string();
    let mut answer = Box::pin(fetch_own_region(context, &query)).await;
    if answer.reports.is_empty() {
        return DrillTrafficAnswer::default();
    }
    let shared = SharedServices::with_peer(&context.replica.state(), peer);
    shared.restrict(&mut answer, &shared.exported);
    // A report that is left out is sent in full next time, when the others are short.
    let (mut bytes, reports) = (0, answer.reports.len());
    answer.reports.retain(|report| {
        let fits = bytes + report.encoded_len() <= ANSWER_BYTES_MAX;
        bytes += if fits { report.encoded_len() } else { 0 };
        fits
    });
    answer.silent_nodes += (reports - answer.reports.len()) as u32;
    answer
}

/// The response has no reports if no node knows the drill.
pub(super) async fn fetch_own_region(context: &NodeContext, query: &DrillTrafficQuery) -> DrillTrafficAnswer {
    let loads = async {
        query.wants_loads.then_some(())?;
        tokio::time::timeout(NODE_TIMEOUT, fetch_loads(context, query))
            .await
            .ok()
    };
    let traffic = async {
        let call = |mut admin: AdminClient<_>| async move { admin.get_drill_traffic(query.clone()).await };
        let others = query_nodes(
            context,
            &context.drill_connections,
            &BTreeSet::new(),
            NODE_TIMEOUT,
            call,
        )
        .await;
        (others, context.report_drill_traffic(query))
    };
    let ((others, own), loads) = tokio::join!(traffic, loads);
    let mut answer = DrillTrafficAnswer {
        has_loads: loads.is_some(),
        loads: loads.unwrap_or_default(),
        ..DrillTrafficAnswer::default()
    };
    let others = others.into_iter().map(|(status, report)| (status.id, report));
    for (node, report) in others.chain([(context.node, Some(own))]) {
        match report.filter(|report| report.source != 0) {
            Some(report) => answer.reports.push(report),
            None => answer.silent_nodes += u32::from(context.replica.state().leases_held_by(node) > 0),
        }
    }
    answer
}

/// Returns an empty answer if the peer is disconnected, slow, or of an older release.
pub(super) async fn fetch_peer(
    context: &NodeContext,
    peer: &RegionId,
    shared: &SharedServices,
    query: DrillTrafficQuery,
) -> DrillTrafficAnswer {
    let question = Question {
        drill_traffic: Some(query),
        ..Question::default()
    };
    let answer = context.query_peer(peer, question, PEER_TIMEOUT).await;
    let answer = answer.and_then(|answer| answer.drill_traffic);
    sanitize_peer_answer(&context.replica.state(), shared, answer.unwrap_or_default())
}

fn sanitize_peer_answer(
    state: &CatalogState,
    shared: &SharedServices,
    mut answer: DrillTrafficAnswer,
) -> DrillTrafficAnswer {
    shared.restrict(&mut answer, &shared.imported);
    for row in iter_traffic_tables(&mut answer).flatten() {
        if !is_known_region(state, &row.region) {
            OTHER_REGIONS.clone_into(&mut row.region);
        }
    }
    let is_rate = |rate: &f64| (0.0..1e12).contains(rate);
    let is_valid = |it: &ServiceLoad| {
        [it.requests_per_second, it.evacuated_rps, it.capacity_rps]
            .iter()
            .all(is_rate)
    };
    answer.loads.retain(is_valid);
    answer
}

/// The recent load of this region's services.
pub(super) async fn fetch_loads(context: &NodeContext, query: &DrillTrafficQuery) -> Vec<ServiceLoad> {
    let request = pb::EndpointLoadRequest::default();
    let reported = Box::pin(region_loads(context, &mut NodeClients::default(), request)).await;
    let endpoints = complete_endpoint_loads(&context.replica.state(), reported.endpoints);
    let mut services = BTreeMap::<&str, Vec<&pb::EndpointLoad>>::new();
    for endpoint in &endpoints {
        services.entry(&endpoint.service).or_default().push(endpoint);
    }
    let is_evacuated = |it: &pb::EndpointLoad| {
        let is_selected = !query.cluster.is_empty() || !query.zone.is_empty();
        is_selected && matches_scope(&query.cluster, &it.cluster) && matches_scope(&query.zone, &it.zone)
    };
    let loads = services.into_iter().take(ROWS_MAX).map(|(service, endpoints)| {
        let (evacuated, others): (Vec<_>, Vec<_>) = endpoints.into_iter().partition(|it| is_evacuated(it));
        let sum_rates = |list: &[&pb::EndpointLoad]| list.iter().map(|it| it.requests_per_second).sum::<f64>();
        let capacities = others
            .iter()
            .map(|it| (it.capacity_rps > 0.0).then_some(it.capacity_rps));
        ServiceLoad {
            service: service.to_owned(),
            requests_per_second: sum_rates(&evacuated) + sum_rates(&others),
            evacuated_rps: sum_rates(&evacuated),
            capacity_rps: capacities.sum::<Option<f64>>().unwrap_or(0.0),
            is_declared: others.iter().all(|it| it.is_declared),
        }
    });
    loads.collect()
}

/// Whether a name matches a field of a scope. An empty field matches all.
pub(super) fn matches_scope(field: &str, name: &str) -> bool {
    field.is_empty() || field == name
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proto::federation::v1::{DrillTrafficReport, TrafficWindow, ZoneRequests};

    use super::*;
    use crate::store::catalog::{
        CatalogCommand, ImportSet,
        testing::{
            TestCatalog, build_export_audience, build_import_set, build_peer_record, build_service,
            build_workload_lease, export_command, grant_services, import_command, parse_region,
        },
    };

    #[test]
    fn regions_exchange_only_the_counters_of_shared_services() {
        let mut eu = TestCatalog::new("eu");
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        eu.apply_command(grant_services("shop/pay", &["open.shop", "own.shop"]));
        let lease = build_workload_lease("w1", &["open.shop", "own.shop"]);
        eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
        eu.apply_command(export_command("open.shop", build_export_audience(&["us"])));
        let imports = ImportSet {
            services: vec![build_service("far.shop", "us")],
            ..build_import_set(1, true)
        };
        eu.apply_command(import_command("us", imports));
        let names = ["far.shop", "open.shop", "own.shop"].map(str::to_owned);
        let traffic = names.clone().map(|service| Traffic {
            service,
            region: "mars".to_owned(),
            ..Traffic::default()
        });
        let inbound = names.clone().map(|service| ZoneRequests {
            service,
            ..ZoneRequests::default()
        });
        let mut sent = DrillTrafficAnswer::default();
        sent.reports.push(DrillTrafficReport {
            traffic: traffic.to_vec(),
            waiting: traffic.to_vec(),
            baseline: vec![TrafficWindow {
                traffic: traffic.into(),
            }],
            inbound: inbound.into(),
            untagged: names.into(),
            ..DrillTrafficReport::default()
        });
        let shared = SharedServices::with_peer(&eu.state, &parse_region("us"));
        let received = sanitize_peer_answer(&eu.state, &shared, sent.clone());
        shared.restrict(&mut sent, &shared.exported);
        for (answer, served, region) in [(sent, "open.shop", "mars"), (received, "far.shop", OTHER_REGIONS)] {
            let report = &answer.reports[0];
            assert!(!format!("{report:?}").contains("own.shop"), "{report:?}");
            assert_eq!((report.traffic.len(), &*report.traffic[0].region), (2, region));
            assert_eq!((report.inbound.len(), &*report.inbound[0].service), (1, served));
        }
    }
}
