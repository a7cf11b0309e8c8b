//! The admin API for a tenant's operator. Each method checks the request, calls the usual handler and filters the
//! response. Both happen on the node that has the client's certificate, so they also cover what that node asks of the
//! leader, other nodes and peers under its own identity. The table in `authz` lists these methods.

use mesh::{identity::TenantOperator, rules::access::ROOT_NAMESPACES};
use proto::admin::v1 as pb;
use sha2::{Digest, Sha256};

use super::{AdminHandler, TenantMethods, status::describe_running_drill};
use crate::{api::tenant_scope::TenantScope, node::context::ApiResult};

/// Handles one call of a tenant's operator.
pub(super) struct TenantAdmin {
    handler: AdminHandler,
    pub(super) scope: TenantScope,
}

impl TenantAdmin {
    /// Reads the tenant linearizably, even for a local read: a node that is cut off must not grant a lost namespace.
    pub(super) async fn new(handler: AdminHandler, operator: &TenantOperator) -> ApiResult<Self> {
        let scope = handler.tenant_scope(handler.latest_state().await?, operator)?;
        Ok(Self { handler, scope })
    }

    fn filter_export(&self, mut reply: pb::ExportChanged) -> pb::ExportChanged {
        reply.warnings.iter_mut().for_each(|text| self.scope.redact(text));
        reply
    }

    fn restrict_tap(&self, request: pb::TapRequest) -> ApiResult<pb::TapRequest> {
        let mut tap = request.tap.unwrap_or_default();
        if tap.service.is_empty() && tap.request.is_empty() {
            return Err(self.scope.refuse("a tap needs one of your services or a request ID"));
        }
        self.scope.check_service_filter(&tap.service)?;
        // Clients choose the ID, and the ID is enough to poll a tap. Give each tenant IDs of its own.
        let digest = Sha256::digest(format!("{}/{}", self.scope.tenant, tap.id));
        tap.id = digest
            .iter()
            .take(8)
            .fold(0_u64, |id, byte| (id << 8) | u64::from(*byte));
        Ok(pb::TapRequest {
            tap: Some(tap),
            whole_region: request.whole_region,
            ..pb::TapRequest::default()
        })
    }
}

impl TenantMethods for TenantAdmin {
    async fn get_status(&self, request: pb::StatusRequest) -> ApiResult<pb::Status> {
        let mut status = self.scope.filter_status(self.handler.get_status(request).await?);
        // Evacuations and region-wide drills affect the tenant, although their warnings name none of its services.
        let context = &self.handler.context;
        for drill in self.handler.active_drills(&context.replica.state()) {
            if self.scope.is_affected_by(&drill) && !status.warnings.iter().any(|text| text.contains(&drill.id)) {
                status.warnings.push(describe_running_drill(&drill, context.now()));
            }
        }
        Ok(status)
    }

    async fn list_peers(&self, options: pb::ReadOptions) -> ApiResult<pb::PeerList> {
        let mut list = self.handler.list_peers(options).await?;
        list.peers.iter_mut().for_each(|peer| self.scope.filter_peer(peer));
        Ok(list)
    }

    async fn list_tenants(&self, options: pb::ReadOptions) -> ApiResult<pb::TenantList> {
        let mut list = self.handler.list_tenants(options).await?;
        let own = self.scope.tenant.as_str();
        list.tenants
            .retain(|row| row.tenant.as_ref().is_some_and(|it| it.id == own));
        Ok(list)
    }

    async fn list_trust_domains(&self, options: pb::ReadOptions) -> ApiResult<pb::TrustDomainList> {
        let mut list = self.handler.list_trust_domains(options).await?;
        list.trust_domains.retain_mut(|row| self.scope.filter_trust_domain(row));
        Ok(list)
    }

    async fn list_accounts(&self, options: pb::ReadOptions) -> ApiResult<pb::AccountList> {
        let mut list = self.handler.list_accounts(options).await?;
        let is_own = |(namespace, _): (&str, &str)| self.scope.owns_namespace(namespace);
        list.accounts
            .retain(|row| row.account.split_once('/').is_some_and(is_own));
        Ok(list)
    }

    async fn list_services(&self, request: pb::ListServicesRequest) -> ApiResult<pb::ServiceList> {
        self.scope.check_namespace_filter(&request.namespace)?;
        let mut list = self.handler.list_services(request).await?;
        list.services.retain(|row| {
            row.service
                .as_ref()
                .is_some_and(|it| self.scope.owns_namespace(&it.namespace))
        });
        Ok(list)
    }

    async fn list_endpoints(&self, request: pb::ListEndpointsRequest) -> ApiResult<pb::EndpointList> {
        if request.service != "*" {
            self.scope.check_service(&request.service)?;
        }
        let mut list = self.handler.list_endpoints(request).await?;
        list.endpoints.retain(|it| self.scope.owns_namespace(&it.namespace));
        Ok(list)
    }

    async fn remove_service(&self, request: pb::RemoveServiceRequest) -> ApiResult<pb::Committed> {
        self.scope.check_service(&request.service)?;
        self.handler.remove_service(request).await
    }

    async fn set_maintenance(&self, request: pb::SetMaintenanceRequest) -> ApiResult<pb::EndpointList> {
        let id = self.scope.resolve_workload(&request.id)?;
        self.handler
            .set_maintenance(pb::SetMaintenanceRequest { id, ..request })
            .await
    }

    async fn why(&self, request: pb::WhyRequest) -> ApiResult<pb::WhyReply> {
        self.scope.check_route_query(&request.source, &request.destination)?;
        let mut reply = self.handler.why(request).await?;
        self.scope.filter_route_explanation(&mut reply);
        Ok(reply)
    }

    async fn list_exports(&self, options: pb::ReadOptions) -> ApiResult<pb::ExportList> {
        let mut list = self.handler.list_exports(options).await?;
        list.exports.retain(|export| self.scope.owns_service(&export.service));
        Ok(list)
    }

    async fn put_export(&self, export: pb::Export) -> ApiResult<pb::ExportChanged> {
        self.scope.check_service(&export.service)?;
        Ok(self.filter_export(self.handler.put_export(export).await?))
    }

    async fn set_export(&self, request: pb::SetExportRequest) -> ApiResult<pb::ExportChanged> {
        self.scope
            .check_service(request.export.as_ref().map_or("", |it| it.service.as_str()))?;
        Ok(self.filter_export(self.handler.set_export(request).await?))
    }

    async fn remove_export(&self, request: pb::RemoveExportRequest) -> ApiResult<pb::ExportChanged> {
        self.scope.check_service(&request.service)?;
        Ok(self.filter_export(self.handler.remove_export(request).await?))
    }

    /// The handler checks the request, against the state from which it plans the change.
    async fn apply(&self, mut request: pb::ApplyRequest) -> ApiResult<pb::ApplyReply> {
        // Otherwise removing a Gateway could remove Istio's kind.
        request.exact_kinds = true;
        let mut reply = self.handler.apply(request).await?;
        self.scope.filter_apply_reply(&mut reply);
        Ok(reply)
    }

    async fn apply_change(&self, mut request: pb::ApplyChangeRequest) -> ApiResult<pb::ApplyChangeReply> {
        request.change.get_or_insert_default().exact_kinds = true;
        let mut reply = self.handler.apply_change(request).await?;
        self.scope.filter_change_reply(&mut reply);
        Ok(reply)
    }

    async fn list_objects(&self, request: pb::ListObjectsRequest) -> ApiResult<pb::ObjectList> {
        if !ROOT_NAMESPACES.contains(&request.namespace.as_str()) {
            self.scope.check_namespace_filter(&request.namespace)?;
        }
        let mut list = self.handler.list_objects(request).await?;
        list.objects.retain_mut(|row| self.scope.filter_object(row));
        Ok(list)
    }

    async fn run_drill(&self, request: pb::RunDrillRequest) -> ApiResult<pb::DrillRun> {
        self.scope.check_drill(&request.spec.clone().unwrap_or_default())?;
        let mut run = self.handler.run_drill(request).await?;
        self.scope.filter_run(&mut run);
        Ok(run)
    }

    async fn renew_drill(&self, request: pb::RenewDrillRequest) -> ApiResult<pb::Drill> {
        self.scope.check_drill_id(&request.id)?;
        self.handler.renew_drill(request).await
    }

    async fn report_drill_command(&self, request: pb::DrillCommandResult) -> ApiResult<pb::DrillRun> {
        self.scope.check_drill_id(&request.id)?;
        let mut run = self.handler.report_drill_command(request).await?;
        self.scope.filter_run(&mut run);
        Ok(run)
    }

    async fn end_drill(&self, request: pb::EndDrillRequest) -> ApiResult<pb::Committed> {
        self.scope.check_drill_id(&request.id)?;
        self.handler.end_drill(request).await
    }

    async fn get_drill_run(&self, request: pb::GetDrillRunRequest) -> ApiResult<pb::DrillRun> {
        self.scope.check_drill_id(&request.id)?;
        let mut run = self.handler.get_drill_run(request).await?;
        self.scope.filter_run(&mut run);
        Ok(run)
    }

    async fn list_drills(&self, options: pb::ReadOptions) -> ApiResult<pb::DrillList> {
        let mut list = self.handler.list_drills(options).await?;
        list.drills.retain(|drill| self.scope.is_affected_by(drill));
        Ok(list)
    }

    async fn list_drill_runs(&self, request: pb::ListDrillRunsRequest) -> ApiResult<pb::DrillRunList> {
        let mut list = self.handler.list_drill_runs(request).await?;
        self.scope.filter_runs(&mut list);
        Ok(list)
    }

    async fn what_if(&self, request: pb::WhatIfRequest) -> ApiResult<pb::Prediction> {
        // Without a service, `drill --dry-run` would take the tenant's part of a prediction for the whole.
        match request.scope.as_ref().map_or("", |it| it.service.as_str()) {
            "" => return Err(self.scope.refuse("a prediction needs one of your services (--service)")),
            service => self.scope.check_service(service)?,
        }
        let mut prediction = self.handler.what_if(request).await?;
        self.scope.filter_prediction(&mut prediction);
        Ok(prediction)
    }

    async fn get_traffic(&self, request: pb::TrafficRequest) -> ApiResult<pb::TrafficReply> {
        self.scope.check_service_filter(&request.service)?;
        if request.recent_only || request.unreadable_only || !request.namespaces.is_empty() {
            return Err(self
                .scope
                .refuse("recent_only, unreadable_only and namespaces cannot be set"));
        }
        let namespaces = self.scope.list_namespaces();
        self.handler
            .get_traffic(pb::TrafficRequest { namespaces, ..request })
            .await
    }

    async fn list_events(&self, request: pb::ListEventsRequest) -> ApiResult<pb::EventList> {
        self.scope.check_service_filter(&request.service)?;
        let mut list = self.handler.list_events(request).await?;
        list.events.retain_mut(|event| self.scope.filter_event(event));
        Ok(list)
    }

    async fn tap_requests(&self, request: pb::TapRequest) -> ApiResult<pb::TapReply> {
        let request = self.restrict_tap(request)?;
        let mut reply = self.handler.tap_requests(request).await?;
        self.scope.filter_tap(&mut reply);
        Ok(reply)
    }

    async fn tap_peers(&self, request: pb::TapRequest) -> ApiResult<pb::TapReply> {
        let request = self.restrict_tap(request)?;
        let mut reply = self.handler.tap_peers(request).await?;
        self.scope.filter_tap(&mut reply);
        Ok(reply)
    }

    async fn list_objectives(&self, request: pb::ListObjectivesRequest) -> ApiResult<pb::ObjectiveList> {
        let mut list = self.handler.list_objectives(request).await?;
        list.objectives.retain(|it| self.scope.owns_service(&it.service));
        Ok(list)
    }

    async fn get_service_health(&self, request: pb::ServiceHealthRequest) -> ApiResult<pb::ServiceHealthList> {
        self.scope.check_service_filter(&request.service)?;
        let mut list = self.handler.get_service_health(request).await?;
        list.services.retain(|it| self.scope.owns_service(&it.service));
        Ok(list)
    }
}
