//! Binds a node's ports and serves the API on them.

use std::{error::Error, net::SocketAddr, sync::Arc};

use mesh::{
    dns,
    identity::{ClientAuth, WebCertificate},
    model::Locality,
    net::{
        grpc::{self, GrpcServerOptions},
        listen::listen_tcp,
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Readiness, WorkerPool},
};
use proto::{
    admin::v1::admin_server::AdminServer,
    registry::v1::{
        application_certificates_server::ApplicationCertificatesServer, certificates_server::CertificatesServer,
        jwt_svids_server::JwtSvidsServer, pod_addresses_server::PodAddressesServer, register_server::RegisterServer,
    },
};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tracing::warn;

use crate::{
    api::{
        self, AdminApi, AdminHandler, AdmissionInterceptor, CertificateApi, NodeJoinHandler, PodAddressApi,
        RegisterApi, watch::WatchService,
    },
    config::Config,
    discovery::ingest::{self, AgentStreams},
    node::{
        context::{Addresses, NodeContext},
        lifecycle::RegistryNodeError,
    },
};

/// The node's listeners. All are bound before any is served, so that a port conflict is found before an agent is
/// accepted.
pub(super) struct BoundListeners {
    api: TcpListener,
    raft: TcpListener,
    http: TcpListener,
    federation: TcpListener,
    probes: Option<TcpListener>,
    bundle: Option<TcpListener>,
}

pub(super) fn wrap_listen_error<E: Error + Send + Sync + 'static>(
    what: &'static str,
) -> impl FnOnce(E) -> RegistryNodeError {
    move |source| RegistryNodeError::Listen {
        what,
        source: Box::new(source),
    }
}

impl BoundListeners {
    pub(super) fn bind(config: &Config) -> Result<Self, RegistryNodeError> {
        Ok(Self {
            api: listen_tcp(config.listen.api).map_err(wrap_listen_error("listen.api"))?,
            raft: listen_tcp(config.listen.raft).map_err(wrap_listen_error("listen.raft"))?,
            http: listen_tcp(config.listen.http).map_err(wrap_listen_error("listen.http"))?,
            federation: listen_tcp(config.listen.federation).map_err(wrap_listen_error("listen.federation"))?,
            probes: (config.listen.probes.map(listen_tcp).transpose()).map_err(wrap_listen_error("listen.probes"))?,
            bundle: (config.listen.bundle.map(listen_tcp).transpose()).map_err(wrap_listen_error("listen.bundle"))?,
        })
    }

    pub(super) fn serve(
        self,
        context: &Arc<NodeContext>,
        metrics: &MetricsRegistry,
        ready: &Readiness,
        dns: SocketAddr,
    ) -> Result<Addresses, RegistryNodeError> {
        let address = |listener: &TcpListener, what| listener.local_addr().map_err(wrap_listen_error(what));
        let addresses = Addresses {
            api: address(&self.api, "listen.api")?,
            raft: address(&self.raft, "listen.raft")?,
            http: address(&self.http, "listen.http")?,
            federation: address(&self.federation, "listen.federation")?,
            dns,
        };
        let joins = Arc::new(NodeJoinHandler(Arc::clone(context)));
        let leases = ingest::LocalLeases::reporting_to(Arc::clone(&context.lost_clients));
        let agents = AgentStreams::new(Arc::clone(context), leases.clone());
        let grpc = |name, listener, routes, load: Arc<dyn grpc::ServerLoad>| {
            let limits = context.config.limits;
            let quorum = context.replica.watch_quorum_state();
            let gate = AdmissionInterceptor::new(name, context.trust_domain.clone(), limits, quorum, metrics);
            let options = GrpcServerOptions {
                connections_max: limits.connections,
                newcomers: limits.unauthenticated_limits(),
                handshakes_per_source: limits.handshakes_per_source,
                streams_max: limits.streams_per_connection,
                age: limits.connection_age,
                gate: Arc::new(gate),
                load,
                drain: context.config.stop_deadline,
                // Client certificates are optional, because callers with a join token have none yet. The interceptor
                // authorizes each call.
                ..GrpcServerOptions::new(name, ClientAuth::Optional)
            };
            let (identity, tasks) = (context.identity.clone(), context.tasks.clone());
            let served = grpc::serve_grpc(listener, identity, options, routes, tasks, metrics.clone());
            context.tasks.spawn(name, ExitPolicy::StopProcess, served);
        };
        let raft = context.replica.service(context.identity.clone(), joins);
        let raft = Routes::new(raft).add_service(api::serve_histories(context));
        let rate_limits = api::serve_rate_limits(context);
        grpc("raft", self.raft, raft, Arc::new(()));
        grpc(
            "federation",
            self.federation,
            Routes::new(context.federation.server())
                .add_service(rate_limits.clone())
                .add_service(api::serve_histories(context)),
            Arc::new(()),
        );
        grpc(
            "api",
            self.api,
            build_api_routes(context, Arc::clone(&agents), leases).add_service(rate_limits),
            agents,
        );
        let (admin, requests_max) = (
            AdminHandler::new(Arc::clone(context)),
            context.config.limits.http_requests,
        );
        let pages = api::build_http_router(admin, ready.clone(), metrics.clone(), requests_max);
        let probes = mesh::admin::readiness_routes(ready.clone()).merge(mesh::admin::metrics_routes(metrics.clone()));
        let pages = [(Some(self.http), "http", pages), (self.probes, "probes", probes)];
        for (listener, name, pages) in pages {
            let Some(listener) = listener else { continue };
            let served = mesh::admin::serve_admin(listener, pages, context.tasks.shutdown().clone());
            context.tasks.spawn(name, ExitPolicy::StopProcess, served);
        }
        if let Some(listener) = self.bundle {
            serve_bundle_endpoint(context, listener);
        } else if context.jwt_issuer.is_some() {
            warn!("jwt.issuer is set, but this node publishes no keys; set listen.bundle");
        }
        Ok(addresses)
    }
}

fn serve_bundle_endpoint(context: &Arc<NodeContext>, listener: TcpListener) {
    let (mut tls, tasks) = (context.identity.public_server_config(), &context.tasks);
    if let Some(issuer) = &context.jwt_issuer
        && let Some(files) = issuer.tls_files.clone()
    {
        let certificate = WebCertificate::install(Arc::make_mut(&mut tls), issuer.host.clone(), files);
        tasks.spawn_until_shutdown("jwt-certificate", ExitPolicy::StopProcess, certificate.keep_reloaded());
    }
    let routes = api::build_bundle_router(Arc::clone(context));
    let served = mesh::admin::serve_https(listener, tls, routes, tasks.shutdown().clone());
    tasks.spawn("bundle", ExitPolicy::StopProcess, served);
}

fn build_api_routes(context: &Arc<NodeContext>, agents: Arc<AgentStreams>, leases: ingest::LocalLeases) -> Routes {
    let message_bytes = context.config.limits.message_bytes;

    context
        .hub
        .subscribers()
        .make_room_for(context.config.limits.connections);
    context
        .tasks
        .spawn_until_shutdown("rebalance", ExitPolicy::StopProcess, Arc::clone(&agents).rebalance());
    let watch = ingest::LeaseExpiryDeps {
        replica: context.replica.clone(),
        node: context.node,
        leases,
        times: ingest::LeaseTimeouts {
            ttl: context.config.lease.ttl,
            grace: context.config.lease.grace,
        },
        stop: context.tasks.shutdown().clone(),
    };
    let expiry = ingest::run_lease_expiry(watch, context.metrics.clone());
    context.tasks.spawn("expiry", ExitPolicy::StopProcess, expiry);
    let admin = AdminServer::new(AdminApi(AdminHandler::new(Arc::clone(context))))
        .max_decoding_message_size(message_bytes.max(grpc::MESSAGE_BYTES_MAX))
        .max_encoding_message_size(mesh::limits::ADMIN_RESPONSE_BYTES_MAX);
    let certificates = CertificatesServer::new(CertificateApi(Arc::clone(context)));
    let applications = ApplicationCertificatesServer::new(api::ApplicationCertificateApi(Arc::clone(context)));
    let jwt_svids = JwtSvidsServer::new(api::JwtSvidApi(Arc::clone(context)));
    let pod_addresses = PodAddressesServer::new(PodAddressApi {
        networks: Default::default(),
        cluster: context.config.node.cluster.clone(),
        directory: context.pod_directory.clone(),
    });
    Routes::new(RegisterServer::new(RegisterApi(agents, Arc::clone(context))).max_decoding_message_size(message_bytes))
        .add_service(certificates.max_decoding_message_size(message_bytes))
        .add_service(applications.max_decoding_message_size(message_bytes))
        .add_service(jwt_svids.max_decoding_message_size(message_bytes))
        .add_service(pod_addresses.max_decoding_message_size(message_bytes))
        .add_service(admin)
        .add_service(api::serve_histories(context))
        .add_service(
            WatchService::new(Arc::clone(&context.hub), context.tasks.clone()).with_replica(context.replica.clone()),
        )
}

pub(super) async fn serve_dns(
    context: &Arc<NodeContext>,
    metrics: &MetricsRegistry,
) -> Result<SocketAddr, RegistryNodeError> {
    let config = &context.config;
    let from = Locality {
        region: config.region.clone(),
        zone: config.node.zone.clone(),
    };
    let (settings, views) = (config.dns.clone(), context.views.clone());
    let (listen, tasks, metrics) = (config.listen.dns, context.tasks.clone(), metrics.clone());
    let start = async move { dns::start_dns_server(settings, listen, views, from, &tasks, &metrics).await };
    // On the shared runtime, each datagram would also wake an idle thread.
    let serving = WorkerPool::start_on_own_thread(&context.tasks, Box::pin(start)).await;
    let serving = serving.map_err(wrap_listen_error("listen.dns"))?;
    Ok(serving.map_err(wrap_listen_error("listen.dns"))?.address)
}
