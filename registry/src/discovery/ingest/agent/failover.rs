//! Exchanges what a proxy has observed of its destinations for what the region's other proxies have.

use std::sync::Arc;

use mesh::{
    model::ServiceName,
    runtime::ExitPolicy,
    subscribe::{MAINTENANCE_NOTICE, OUTCOME_PORTS_MAX},
};
use proto::registry::v1 as pb;

use super::AgentSession;

impl AgentSession {
    /// Pools the outcomes of a workload for the services that it may call, and returns those pools.
    pub(super) fn exchange_outcomes(&mut self, heartbeat: &pb::Heartbeat) -> Vec<pb::PortOutcomes> {
        let Some((client, caller)) = self.workload_id().cloned().zip(self.caller.as_ref()) else {
            return Vec::new();
        };
        let (context, access) = (&self.agents.context, &mut self.access);

        let mut is_allowed = |service: &ServiceName, port: u32| {
            let view = context.views.load();

            let ports = view.service(service).map_or(&[][..], |(service, _)| &service.ports);
            ports.iter().any(|it| u32::from(it.number) == port) && access.may_call(&view, caller, service)
        };
        let reports = heartbeat.outcomes.iter().take(OUTCOME_PORTS_MAX);
        let pools = reports.filter_map(|report| context.replica.outcomes().exchange(&client, report, &mut is_allowed));
        pools.collect()
    }

    /// Tells a workload that it is in maintenance. An ingress has no endpoint that would show it.
    pub(super) fn list_own_conditions(&self) -> Vec<String> {
        let state = self.agents.context.replica.state();
        let in_maintenance = self.workload_id().filter(|id| state.is_in_maintenance(id));
        Vec::from_iter(in_maintenance.map(|_| MAINTENANCE_NOTICE.to_owned()))
    }

    /// Records a proxy's diversions, and returns those of its suspected endpoints that others have diverted.
    pub(super) fn exchange_diversions(&self, heartbeat: &pb::Heartbeat) -> Vec<String> {
        let context = &self.agents.context;
        let renewed = context.replica.diversions().record(&heartbeat.diverted);
        if !renewed.is_empty() {
            let node = Arc::clone(context);
            let broadcast = async move { node.replica.broadcast_diversions(&renewed).await };
            context.tasks.spawn("diversions", ExitPolicy::Ignore, broadcast);
        }
        context.replica.diversions().filter_diverted(&heartbeat.suspected)
    }
}
