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
mod recovery;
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
use mesh::{identity::TenantOperator, limits, model::Timestamp};
use proto::{
    admin::v1 as pb,
    federation::v1::{DrillTrafficQuery, DrillTrafficReport},
    registry::v1::IssueReply,
};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Extensions, Request, Response, Status, metadata::MetadataMap};

use self::tenant_admin::TenantAdmin;
use crate::{
    error::{RegistryApiError, check_parsed_field},
    identity::authz::{CallerRole, with_grpc_methods},
    node::context::{ApiResult, NodeContext},
    operations::lookup,
    store::{
        catalog::{CatalogCommand, CatalogState},
        raft::ReplicaPosition,
    },
};

/// Implements the admin API for one caller. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminHandler {
    pub(super) context: Arc<NodeContext>,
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
    /// The call has [`mesh::net::grpc::CLIENT_ERRORS_HEADER`].
    wants_client_errors: bool,
}

/// A catalog state and the revision that it was read at.
struct CatalogReadResult {
    state: Arc<CatalogState>,
    position: pb::Position,
}

impl AdminHandler {
    pub(crate) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            operator: "nobody".into(),
            who: CallerRole::Newcomer,
            tenant_operator: None,
            personal_expiry: None,
            certificate_start: None,
            wants_client_errors: false,
        }
    }

    /// Limits every request, so that a new method or field needs no limit of its own.
    fn check_request_size(&self, method: &str, bytes: usize) -> ApiResult<()> {
        let limit = match method {
            // Other nodes forward requests that were checked, with additions.
            _ if self.who == CallerRole::Registry => return Ok(()),
            // Their lists have higher limits.
            "Apply" | "ApplyChange" | "PutTenant" | "PutImportPolicy" | "SetAccount" | "SetDirectEndpoints" => {
                return Ok(());
            }
            "AddTrustDomain" | "ImportAuthority" => limits::ADMIN_CERTIFICATES_SIZE,
            _ => limits::ADMIN_ARGUMENTS_SIZE,
        };
        check_parsed_field("request", limit.check(bytes))
    }

    async fn read_catalog(&self, options: Option<pb::ReadOptions>) -> ApiResult<CatalogReadResult> {
        let linearizable = !options.unwrap_or_default().local;
        if linearizable {
            self.context.replica.linearize().await?;
        }
        // Read the Raft position before the catalog state, so that the state is at least as new as the reported
        // revision.
        let position = self.context.replica.position();
        let state = self.context.replica.state();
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
        self.context.replica.linearize().await?;
        Ok(self.context.replica.state())
    }

    fn read_position(&self, state: &CatalogState, position: ReplicaPosition, linearizable: bool) -> pb::Position {
        // If no leader has been seen since startup, report the data as maximally stale.
        let age_ms = position.age.map_or(u64::MAX, |age| saturate_to_u64(age.as_millis()));
        pb::Position {
            region: self.context.config.region.to_string(),
            incarnation: state.incarnation().0,
            revision: position.revision.0,
            age_ms: if linearizable { 0 } else { age_ms },
            linearizable,
            node: self.context.node.0,
        }
    }

    /// Proposes `command` and returns its commit position.
    async fn commit(&self, command: CatalogCommand) -> ApiResult<pb::Committed> {
        let committed = self.propose(command).await?;
        let state = self.context.replica.state();
        let mut position = self.read_position(&state, self.context.replica.position(), true);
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
        Ok(self.context.replica.snapshot())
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
        self.0.context.metrics.admin_calls.increment(1);
        self.0.for_caller(&Request::from_parts(metadata, extensions, ()))
    }

    fn count_error(&self, error: RegistryApiError) -> Status {
        self.0.context.metrics.admin_refused.increment(1);
        error.into()
    }

    fn response_metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        // Tell the client the region's API addresses, unless they are not a valid header value.
        if let Ok(nodes) = self.0.context.replica.api_addresses().join(",").parse() {
            metadata.insert(pb::NODES, nodes);
        }
        metadata
    }
}

const NEEDS_WHOLE_REGION: &str = "this call needs credentials for the whole region";

type ResponseFuture<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// Calls a method of [`AdminHandler`]. A tenant's operator gets that of [`TenantAdmin`] if the method has a `tenant`
/// clause, and is refused otherwise.
macro_rules! dispatch {
    ($handler:ident.$method:ident($message:ident)) => {
        match $handler.tenant_operator {
            None => $handler.$method($message).await,
            Some(_) => Err(RegistryApiError::OutsideTenant(NEEDS_WHOLE_REGION.to_owned())),
        }
    };
    ($handler:ident.$method:ident($message:ident) tenant $tenant:literal) => {
        match $handler.tenant_operator.clone() {
            None => $handler.$method($message).await,
            Some(operator) => match TenantAdmin::new($handler, &operator).await {
                Ok(admin) => admin.$method($message).await.map_err(|it| admin.scope.filter_error(it)),
                Err(error) => Err(error),
            },
        }
    };
}

/// Implements the gRPC service from the rows of the method table that name a function.
macro_rules! admin_service {
    ($($service:literal {$(
        $name:literal [$($who:ident)*] $($within:literal $(, tenant $open:literal)?)?
        $(fn $method:ident($request:ty) -> $reply:ty $(, tenant $tenant:literal)?)?;
    )*})*) => {
        /// The methods that a tenant's operator may call.
        trait TenantMethods {
            $($($($(
                #[doc = $tenant]
                async fn $method(&self, request: $request) -> ApiResult<$reply>;
            )?)?)*)*
        }

        #[tonic::async_trait]
        impl pb::admin_server::Admin for AdminApi {
            $($($(
                // What `async_trait` would generate, but with the body in a function without lifetime bounds. Under such
                // bounds, rustc proves anew for each method that the node's state is `Send`, which takes minutes.
                fn $method<'api, 'future>(&'api self, request: Request<$request>) -> ResponseFuture<'future, $reply>
                where
                    'api: 'future,
                    Self: 'future,
                {
                    fn call(api: &AdminApi, request: Request<$request>) -> ResponseFuture<'_, $reply> {
                        Box::pin(async move {
                            let (metadata, extensions, message) = request.into_parts();
                            let handler = api.begin_call(metadata, extensions);
                            let checked = handler.check_request_size($name, prost::Message::encoded_len(&message));
                            checked.map_err(|error| api.count_error(error))?;
                            let result = dispatch!(handler.$method(message) $(tenant $tenant)?);
                            let reply = result.map_err(|error| api.count_error(error))?;
                            Ok(Response::from_parts(api.response_metadata(), reply, Extensions::new()))
                        })
                    }
                    call(self, request)
                }
            )?)*)*

            type SaveSnapshotStream = tonic::codegen::BoxStream<pb::SnapshotChunk>;

            async fn save_snapshot(
                &self,
                request: Request<pb::SaveSnapshotRequest>,
            ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
                let (metadata, extensions, message) = request.into_parts();
                let result = self.begin_call(metadata, extensions).save_snapshot(message).await;
                let data = result.map_err(|error| self.count_error(error))?;
                let chunks = ReceiverStream::new(data).map(|data| Ok(pb::SnapshotChunk { data }));
                Ok(Response::new(Box::pin(chunks)))
            }
        }
    };
}

with_grpc_methods!(admin_service);
