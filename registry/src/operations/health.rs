//! The health of the region's services: gathers the evidence for [`mesh::health`], and turns changes of the assessment
//! into events and metrics. Works on any node, without a quorum.

mod evidence;
mod measure;
mod monitor;
mod transitions;

use mesh::{
    health::{assess_service, sort_worst_first},
    model::ServiceName,
};
use proto::admin::v1 as pb;

use self::{
    evidence::{EvidenceSource, RegionCoverage},
    measure::measure_region,
};
pub(crate) use self::{measure::summarize_node, monitor::monitor_services};
use crate::{
    measurements::{health_cache::HealthMeasurements, traffic::HEALTH_WINDOW},
    node::{cluster_rpc::NodeClients, context::NodeContext},
};

/// Assesses one service or all, by measurements that are at most a second old. Leaves `position` unset.
pub(crate) async fn assess_services(context: &NodeContext, service: Option<&ServiceName>) -> pb::ServiceHealthList {
    let measurements = measure_region(context, &mut NodeClients::default()).await;
    pb::ServiceHealthList {
        position: None,
        services: assess_measurements(context, &measurements, RegionCoverage::All, |_, name| {
            service.is_none_or(|service| service == name)
        }),
        over_ms: HEALTH_WINDOW.as_secs() * 1_000,
        measured_at_ms: measurements.measured_at.0,
        unanswered: measurements.unanswered.clone(),
    }
}

/// The IDs of the gateways that proxies of this region have ejected.
pub(crate) async fn list_unreachable_gateways(context: &NodeContext) -> Vec<String> {
    let state = context.replica.state();
    let mut ids: Vec<_> = state.gateways().map(|gateway| gateway.id.to_string()).collect();
    if !ids.is_empty() {
        let measurements = measure_region(context, &mut NodeClients::default()).await;
        ids.retain(|id| measurements.conditions.contains_key(id));
    }
    ids
}

fn assess_measurements(
    context: &NodeContext,
    measurements: &HealthMeasurements,
    coverage: RegionCoverage,
    is_selected: impl Fn(&EvidenceSource<'_>, &ServiceName) -> bool,
) -> Vec<pb::ServiceHealth> {
    let (state, view) = (context.replica.state(), context.views.load());
    let source = EvidenceSource::new(&state, &view, measurements, context.now());
    let services = state.service_names().filter(|name| is_selected(&source, name));
    let assessed = services.map(|name| assess_service(source.collect(name, coverage)));
    let mut assessed: Vec<_> = assessed.collect();
    sort_worst_first(&mut assessed);
    assessed
}
