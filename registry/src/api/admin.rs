//! `isthmus.admin.v1`: the operator's API. Each read reports its revision and whether it was linearizable, and each
//! error names the field and the fix. Callers are authorized beforehand by `authz`. The HTTP API uses the same handlers.

mod accounts;
mod admission;
mod audit_log;
mod authority;
mod catalogue;
pub(crate) mod diagnose;
mod direct;
mod drill_runs;
mod drills;
mod events;
mod exports;
mod health;
mod ingresses;
mod nodes;
mod objectives;
pub(crate) mod objects;
mod operators;
mod peers;
mod revocations;
mod routing;
mod source_view;
mod status;
mod taps;
mod tenant_admin;
mod tenants;
mod tokens;
mod traffic;
mod trust_domains;
mod what_if;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mesh::{identity::TenantOperator, model::Timestamp};
use proto::{admin::v1 as pb, registry::v1::IssueReply};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Extensions, Request, Response, Status, metadata::MetadataMap};

use self::tenant_admin::TenantAdmin;
use crate::{
    authz::CallerRole,
    catalog::{CatalogCommand, CatalogState},
    context::{ApiResult, NodeContext},
    error::RegistryApiError,
    lookup,
    raft::ReplicaPosition,
};

/// Implements the admin API for one caller. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminHandler {
    pub(super) parts: Arc<NodeContext>,
    /// The caller's name, for the audit log.
    operator: Arc<str>,
    /// The caller's role, for checks beyond the permission table.
    who: CallerRole,
    /// Set if the caller is limited to a tenant. Its calls go through [`TenantAdmin`].
    tenant_operator: Option<TenantOperator>,
    /// Expiry of the client certificate, if it belongs to a person. `None` for the shared admin certificate that each
    /// node renews on disk.
    personal_expiry: Option<Timestamp>,
    /// When the client certificate became valid.
    certificate_start: Option<Timestamp>,
}

/// A catalog state and the revision that it was read at.
struct CatalogReadResult {
    state: Arc<CatalogState>,
    position: pb::Position,
}

impl AdminHandler {
    pub(crate) fn new(parts: Arc<NodeContext>) -> Self {
        Self {
            parts,
            operator: "nobody".into(),
            who: CallerRole::Newcomer,
            tenant_operator: None,
            personal_expiry: None,
            certificate_start: None,
        }
    }

    async fn read_catalog(&self, options: Option<pb::ReadOptions>) -> ApiResult<CatalogReadResult> {
        let linearizable = !options.unwrap_or_default().local;
        if linearizable {
            self.parts.replica.linearize().await?;
        }
        // Read the Raft position before the catalog state, so that the state is at least as new as the reported
        // revision.
        let position = self.parts.replica.position();
        let state = self.parts.replica.state();
        Ok(CatalogReadResult {
            position: self.read_position(&state, position, linearizable),
            state,
        })
    }

    /// Reads this node's state, which may be stale. Works without a quorum.
    async fn read_local(&self) -> ApiResult<CatalogReadResult> {
        self.read_catalog(Some(pb::ReadOptions { local: true })).await
    }

    /// A catalog state that includes every write acknowledged before the call.
    async fn latest_state(&self) -> ApiResult<Arc<CatalogState>> {
        self.parts.replica.linearize().await?;
        Ok(self.parts.replica.state())
    }

    fn read_position(&self, state: &CatalogState, position: ReplicaPosition, linearizable: bool) -> pb::Position {
        // If no leader has been seen since startup, report the data as maximally stale.
        let age_ms = position.age.map_or(u64::MAX, |age| saturate_to_u64(age.as_millis()));
        pb::Position {
            region: self.parts.config.region.to_string(),
            incarnation: state.incarnation().0,
            revision: position.revision.0,
            age_ms: if linearizable { 0 } else { age_ms },
            linearizable,
            node: self.parts.node.0,
        }
    }

    /// Proposes `command` and returns its commit position.
    async fn commit(&self, command: CatalogCommand) -> ApiResult<pb::Committed> {
        let committed = self.propose(command).await?;
        let state = self.parts.replica.state();
        let mut position = self.read_position(&state, self.parts.replica.position(), true);
        position.revision = committed.revision.0;
        let position = Some(position);
        Ok(pb::Committed { position })
    }

    /// Streams a snapshot that includes every write acknowledged before the call, unless a local read is requested.
    async fn save_snapshot(&self, message: pb::SaveSnapshotRequest) -> ApiResult<mpsc::Receiver<Bytes>> {
        let reading = self.read_catalog(message.read).await?;
        if reading.state.region().is_none() {
            return Err(RegistryApiError::Empty);
        }
        self.log_audit("snapshot with the authority's key", "none", "saved");
        Ok(self.parts.replica.snapshot())
    }
}

fn saturate_to_u64(ms: u128) -> u64 {
    u64::try_from(ms).unwrap_or(u64::MAX)
}

/// The gRPC service: delegates to [`AdminHandler`] and records metrics.
pub(crate) struct AdminApi(pub(crate) AdminHandler);

impl AdminApi {
    /// Counts a call and returns the handler for its caller.
    fn begin_call(&self, metadata: MetadataMap, extensions: Extensions) -> AdminHandler {
        self.0.parts.metrics.admin_calls.increment(1);
        self.0.for_caller(&Request::from_parts(metadata, extensions, ()))
    }

    fn count_error(&self, error: RegistryApiError) -> Status {
        self.0.parts.metrics.admin_refused.increment(1);
        error.into()
    }

    fn response_metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        // Tell the client the region's API addresses, unless they are not a valid header value.
        if let Ok(nodes) = self.0.parts.replica.api_addresses().join(",").parse() {
            metadata.insert(pb::NODES, nodes);
        }
        metadata
    }
}

type ResponseFuture<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// Implements each listed gRPC method by calling the [`AdminHandler`] method of the same name or, for a tenant's
/// operator, that of [`TenantAdmin`].
macro_rules! methods {
    ($($method:ident($message:ty) -> $answer:ty;)*) => {
        /// The admin methods as a tenant's operator gets them. Each refuses unless it is overridden.
        trait TenantMethods {
            $(
                async fn $method(&self, _request: $message) -> ApiResult<$answer> {
                    Err(RegistryApiError::OutsideTenant("this call needs credentials for the whole region".to_owned()))
                }
            )*
        }

        #[tonic::async_trait]
        impl pb::admin_server::Admin for AdminApi {
            $(
                // What `async_trait` would generate, but with the body in a function without lifetime bounds. Under such
                // bounds, rustc proves anew for each method that the node's state is `Send`, which takes minutes.
                fn $method<'api, 'future>(&'api self, request: Request<$message>) -> ResponseFuture<'future, $answer>
                where
                    'api: 'future,
                    Self: 'future,
                {
                    fn call(api: &AdminApi, request: Request<$message>) -> ResponseFuture<'_, $answer> {
                        Box::pin(async move {
                            let (metadata, extensions, message) = request.into_parts();
                            let handler = api.begin_call(metadata, extensions);
                            let result = match handler.tenant_operator.clone() {
                                None => handler.$method(message).await,
                                Some(operator) => match TenantAdmin::new(handler, &operator).await {
                                    Ok(admin) => admin.$method(message).await.map_err(|error| admin.scope.filter_error(error)),
                                    Err(error) => Err(error),
                                },
                            };
                            let reply = result.map_err(|error| api.count_error(error))?;
                            Ok(Response::from_parts(api.response_metadata(), reply, Extensions::new()))
                        })
                    }
                    call(self, request)
                }
            )*

            type SaveSnapshotStream = tonic::codegen::BoxStream<pb::SnapshotChunk>;

            async fn save_snapshot(
                &self,
                request: Request<pb::SaveSnapshotRequest>,
            ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
                let (metadata, extensions, message) = request.into_parts();
                let result = self.begin_call(metadata, extensions).save_snapshot(message).await;
                let parts = result.map_err(|error| self.count_error(error))?;
                let chunks = ReceiverStream::new(parts).map(|data| Ok(pb::SnapshotChunk { data }));
                Ok(Response::new(Box::pin(chunks)))
            }
        }
    };
}

methods! {
    get_status(pb::StatusRequest) -> pb::Status;
    diagnose(pb::DiagnoseRequest) -> pb::NodeFacts;
    list_services(pb::ListServicesRequest) -> pb::ServiceList;
    list_endpoints(pb::ListEndpointsRequest) -> pb::EndpointList;
    remove_service(pb::RemoveServiceRequest) -> pb::Committed;
    set_maintenance(pb::SetMaintenanceRequest) -> pb::EndpointList;
    set_direct_endpoints(pb::SetDirectEndpointsRequest) -> pb::Committed;
    list_direct_services(pb::ListDirectServicesRequest) -> pb::DirectServiceList;
    resolve(pb::ResolveRequest) -> pb::ResolveReply;
    why(pb::WhyRequest) -> pb::WhyReply;
    list_tenants(pb::ReadOptions) -> pb::TenantList;
    put_tenant(pb::PutTenantRequest) -> pb::Committed;
    remove_tenant(pb::RemoveTenantRequest) -> pb::Committed;
    list_exports(pb::ReadOptions) -> pb::ExportList;
    put_export(pb::Export) -> pb::ExportChanged;
    set_export(pb::SetExportRequest) -> pb::ExportChanged;
    remove_export(pb::RemoveExportRequest) -> pb::ExportChanged;
    put_import_policy(pb::ImportPolicy) -> pb::Committed;
    create_token(pb::CreateTokenRequest) -> pb::Token;
    create_peer_token(pb::CreatePeerTokenRequest) -> pb::Token;
    create_node_token(pb::CreateNodeTokenRequest) -> pb::Token;
    join_peer(pb::JoinPeerRequest) -> pb::Peer;
    list_peers(pb::ReadOptions) -> pb::PeerList;
    remove_peer(pb::RemovePeerRequest) -> pb::Committed;
    list_trust_domains(pb::ReadOptions) -> pb::TrustDomainList;
    add_trust_domain(pb::AddTrustDomainRequest) -> pb::TrustDomainStatus;
    remove_trust_domain(pb::RemoveTrustDomainRequest) -> pb::Committed;
    repair_peer(pb::RepairPeerRequest) -> pb::Committed;
    rotate_authority(pb::RotateAuthorityRequest) -> pb::Committed;
    get_authority(pb::ReadOptions) -> pb::AuthorityStatus;
    request_authority(pb::RequestAuthorityRequest) -> pb::AuthoritySigningRequest;
    cancel_signing(pb::CancelSigningRequest) -> pb::Committed;
    import_authority(pb::ImportAuthorityRequest) -> pb::AuthorityStatus;
    remove_node(pb::RemoveNodeRequest) -> pb::Committed;
    start_drill(pb::StartDrillRequest) -> pb::Drill;
    renew_drill(pb::RenewDrillRequest) -> pb::Drill;
    end_drill(pb::EndDrillRequest) -> pb::Committed;
    list_drills(pb::ReadOptions) -> pb::DrillList;
    run_drill(pb::RunDrillRequest) -> pb::DrillRun;
    get_drill_run(pb::GetDrillRunRequest) -> pb::DrillRun;
    list_drill_runs(pb::ListDrillRunsRequest) -> pb::DrillRunList;
    evacuate(pb::EvacuateRequest) -> pb::Drill;
    what_if(pb::WhatIfRequest) -> pb::Prediction;
    list_endpoint_load(pb::EndpointLoadRequest) -> pb::EndpointLoadList;
    get_pod_watch_status(pb::PodWatchStatusRequest) -> pb::PodWatchStatus;
    get_drill_traffic(proto::federation::v1::DrillTrafficQuery) -> proto::federation::v1::DrillTrafficReport;
    get_service_health(pb::ServiceHealthRequest) -> pb::ServiceHealthList;
    release_unverified(pb::ReleaseUnverifiedRequest) -> pb::Committed;
    list_accounts(pb::ReadOptions) -> pb::AccountList;
    set_account(pb::SetAccountRequest) -> pb::AccountChanged;
    remove_account(pb::RemoveAccountRequest) -> pb::AccountChanged;
    add_operator(pb::AddOperatorRequest) -> IssueReply;
    revoke(pb::RevokeRequest) -> pb::RevocationReply;
    undo_revocation(pb::UndoRevocationRequest) -> pb::RevocationReply;
    list_revocations(pb::ReadOptions) -> pb::RevocationList;
    get_revocation_gaps(pb::RevocationGapsRequest) -> pb::RevocationGapList;
    apply(pb::ApplyRequest) -> pb::ApplyReply;
    list_objects(pb::ListObjectsRequest) -> pb::ObjectList;
    get_traffic(pb::TrafficRequest) -> pb::TrafficReply;
    list_events(pb::ListEventsRequest) -> pb::EventList;
    tap_requests(pb::TapRequest) -> pb::TapReply;
    tap_peers(pb::TapRequest) -> pb::TapReply;
    take_visits(pb::TakeVisitsRequest) -> pb::TrafficReply;
    list_objectives(pb::ListObjectivesRequest) -> pb::ObjectiveList;
}
