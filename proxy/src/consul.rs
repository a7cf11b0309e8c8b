//! The part of Consul's HTTP API that discovery clients use. Reads come from the view, and registrations become
//! services of this workload. There is no key-value store, and there are no sessions or script checks.

mod agent;
mod api;
mod blocking;
mod catalog;
mod check;
mod error;
mod eureka;
mod filter;
mod json;
mod local_address;
mod loopback;
mod query;
mod registration;
mod server;
mod service_table;
mod store;
#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, sync::Arc};

use mesh::{
    consul::ConsulDirectory,
    dns::detect_ip_families,
    model::PodAddresses,
    net::listen::listen_tcp,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, TaskSupervisor, handover::HANDOVER},
    subscribe::{EndpointLoader, RegistryConnectivity},
};
use tokio::net::TcpListener;
use tracing::info;

use self::{
    agent::ConsulAgent, api::ConsulApi, blocking::QueryWatcher, loopback::LoopbackListeners, server::ApiListener,
    service_table::ServiceTable,
};
use crate::{
    addresses::Addresses,
    config::{Config, ConsulConfig},
    error::Error,
    outbound::OutboundProxy,
    reload::LiveConfig,
};

/// The parts of the proxy that the API uses.
#[derive(Clone)]
pub(crate) struct ConsulDeps {
    pub(crate) outbound: OutboundProxy,
    pub(crate) demand: EndpointLoader,
    pub(crate) contact: Arc<RegistryConnectivity>,
    pub(crate) pods: PodAddresses,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) metrics: MetricsRegistry,
}

/// The API, bound but not serving yet.
pub(crate) struct ConsulServer {
    pub(crate) directory: ConsulDirectory,
    config: ConsulConfig,
    deps: ConsulDeps,
    listener: TcpListener,
    loopback: Arc<LoopbackListeners>,
    token: Option<String>,
    table: ServiceTable,
}

impl ConsulServer {
    /// Binds the API if it is enabled, and adds the registrations from before a restart to `proxy`.
    pub(crate) async fn bind(proxy: &mut Config, deps: ConsulDeps) -> Result<Option<Self>, Error> {
        let Some(config) = proxy.consul.clone() else {
            return Ok(None);
        };
        let token = read_token(&config).await.map_err(Error::ConsulToken)?;
        let listener = listen_tcp(config.listen).map_err(Error::for_listener("consul"))?;
        let table = store::load_registrations(proxy).await;
        proxy.registered = table.registered_services();
        let loopback = LoopbackListeners::new(&deps, proxy.outbound.connections_max);
        loopback.restore(proxy).await;
        let directory = ConsulDirectory {
            region: proxy.region.clone(),
            namespace: proxy.workload.namespace.clone(),
            addresses: config.addresses,
            failover: config.failover,
            dns_forward: config.dns_forward.clone(),
            pods: match proxy.identity.pod {
                Some(_) => deps.pods.clone().in_pod(detect_ip_families()),
                None => deps.pods.clone(),
            },
            loopback: loopback.clone(),
        };
        Ok(Some(Self {
            directory,
            config,
            deps,
            listener,
            loopback,
            token,
            table,
        }))
    }

    /// Serves until shutdown, and returns the bound address.
    pub(crate) fn serve(self, live: &Arc<LiveConfig>, own: &Addresses) -> SocketAddr {
        let (config, deps) = (self.config, self.deps);
        let address = self.listener.local_addr().unwrap_or(config.listen);
        let mut listeners = vec![address, own.outbound, own.inbound, own.ready, own.metrics, own.pages];
        listeners.extend(own.dns.into_iter().chain(live.current().rate_limit_listen));
        listeners.extend(deps.outbound.upstreams().iter().map(|upstream| upstream.0));
        let ports = listeners.iter().map(SocketAddr::port).collect();
        let (services_max, blocked_max) = (live.current().outbound.demand.services_max, config.blocked_max);
        let api = Arc::new(ConsulApi {
            agent: ConsulAgent::new(Arc::clone(live), self.table, ports, deps.tasks.clone()),
            watcher: QueryWatcher::new(self.directory, deps.demand, services_max, blocked_max, &deps.metrics),
            contact: deps.contact,
            loopback: self.loopback,
        });
        api.agent.carry_over();
        let server = Arc::new(ApiListener {
            api: Arc::clone(&api),
            token: self.token,
            metrics: deps.metrics,
        });
        let tasks = deps.tasks;
        tasks.spawn_until_shutdown("consul", ExitPolicy::StopProcess, async move {
            tokio::select! {
                () = server.accept(self.listener, blocked_max) => {}
                () = HANDOVER.run_in_turn(Box::pin(api.agent.run())) => {}
                () = HANDOVER.run_in_turn(Box::pin(api.agent.retry_pending())) => {}
                () = api.watcher.run() => {}
            }
        });
        info!(%address, "Consul API started");
        address
    }
}

async fn read_token(config: &ConsulConfig) -> io::Result<Option<String>> {
    let Some(path) = &config.token_file else {
        return Ok(None);
    };
    match mesh::input::load_credential(path).await?.trim() {
        "" => Err(io::Error::other("the file is empty")),
        token => Ok(Some(token.to_owned())),
    }
}

/// Gives `text` to each parser of requests, and returns how many accept it.
pub(crate) fn count_accepting_parsers(text: &str) -> usize {
    let own = mesh::model::Namespace::parse("shop").expect("the name is a label");
    let row = serde_json::json!({"Service": {"Tags": ["a"], "Meta": {"b": "c"}, "Port": 1}});
    let params = query::QueryParams::parse(text);
    let accepted = [
        registration::Registration::parse(text.as_bytes(), &own).is_ok(),
        filter::RowFilter::parse(text).is_ok_and(|filter| filter.matches(&row).is_ok()),
        params.is_ok_and(|it| it.blocking().is_ok() && query::CatalogQuery::parse("catalog/nodes", &it, &own).is_ok()),
        mesh::consul::ConsulName::parse(text, &own).is_some(),
        eureka::request::EurekaRoute::parse("PUT", text, text).is_ok(),
        eureka::request::parse_instance("pay", text.as_bytes(), &own).is_ok(),
    ];
    accepted.into_iter().map(usize::from).sum()
}
