//! Publishes the public zone from this node's own copy of the catalog, so it needs neither a quorum nor a peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    dns::public::{PublicDnsConfig, PublicDnsServer, PublicZone, start_public_dns_server},
    edge::{PublicHostPlanner, PublicHosts, PublicTarget},
    model::RegionId,
    ops::MetricsRegistry,
    runtime::ExitPolicy,
};
use proto::admin::v1 as pb;
use tokio::{net::lookup_host, sync::watch, time::sleep};
use tracing::{info, warn};

use crate::{
    node::{context::NodeContext, environment::delayed_interval},
    store::raft::QuorumState,
};

/// Drills expire and quorums are lost without a new view, so the zone is planned on a timer.
const PLAN_INTERVAL: Duration = Duration::from_millis(200);
/// How often the name of a load balancer is resolved for the zone's own name.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// The last known addresses of load balancers, by name.
type ResolvedNames = BTreeMap<String, BTreeSet<IpAddr>>;

/// Opens the listener and starts the tasks that keep its zone current.
pub(crate) async fn serve_public_zone(
    context: &Arc<NodeContext>,
    config: PublicDnsConfig,
    metrics: &MetricsRegistry,
) -> io::Result<()> {
    let tasks = &context.tasks;
    let server = start_public_dns_server(&config, tasks, metrics).await?;
    context.federation.report_silent_peers();
    let (names, wanted) = watch::channel(BTreeSet::new());
    let (addresses, resolved) = watch::channel(ResolvedNames::new());
    tasks.spawn_until_shutdown(
        "public-names",
        ExitPolicy::StopProcess,
        resolve_names(wanted, addresses),
    );
    let publishing = publish_zone(Arc::clone(context), config, server, names, resolved);
    tasks.spawn_until_shutdown("public-zone", ExitPolicy::StopProcess, publishing);
    Ok(())
}

async fn publish_zone(
    context: Arc<NodeContext>,
    config: PublicDnsConfig,
    server: PublicDnsServer,
    names: watch::Sender<BTreeSet<String>>,
    resolved: watch::Receiver<ResolvedNames>,
) {
    let mut planner = PublicHostPlanner::new(config.zone.clone(), config.services.clone());
    let (mut tick, mut published) = (delayed_interval(PLAN_INTERVAL), None);
    loop {
        tick.tick().await;
        let view = context.views.load();
        // Other nodes know better than one that is still joining or that their quorum has left behind.
        let quorum = context.replica.quorum_state();
        if view.region().is_none() || !context.replica.is_voter() || quorum == QuorumState::CutOff {
            server.publish(PublicZone::default());
            published = None;
            continue;
        }
        // Without a quorum, the peers' status and endpoints are no longer updated.
        let has_quorum = quorum == QuorumState::Member;
        let is_connected = |peer: &RegionId| has_quorum && view.region_status(peer).is_some_and(|it| it.connected);
        let mut hosts = planner.plan(&view, is_connected, context.now());

        // The zone's own name cannot be a CNAME.
        let wanted = hosts
            .get(&config.zone)
            .map(|it| it.load_balancers.clone())
            .unwrap_or_default();
        if let Some(apex) = hosts.get_mut(&config.zone) {
            replace_names(&mut apex.choices, &resolved.borrow());
        }
        names.send_if_modified(|names| std::mem::replace(names, wanted) != *names);

        if published.as_ref() != Some(&hosts) {
            server.publish(PublicZone::new(&config, &hosts));
            let unhealthy = hosts.values().filter(|host| !host.is_healthy).count();
            info!(names = hosts.len(), unhealthy, "public zone changed");
            context.public_dns.store(Arc::new(describe_zone(&config, &hosts)));
            published = Some(hosts);
        }
    }
}

/// Replaces load balancers' names with their addresses. The share of an unresolved one goes to the other choices.
fn replace_names(choices: &mut Vec<(f64, PublicTarget)>, resolved: &ResolvedNames) {
    for (_, target) in choices.iter_mut() {
        if let Some(addresses) = resolved.get(&target.to_string()) {
            *target = PublicTarget::Addresses(addresses.clone());
        }
    }
    let has_addresses = |choice: &(f64, PublicTarget)| matches!(choice.1, PublicTarget::Addresses(_));
    if choices.iter().any(has_addresses) {
        choices.retain(has_addresses);
        let total: f64 = choices.iter().map(|(share, _)| share).sum();
        choices.iter_mut().for_each(|(share, _)| *share /= total);
    }
}

/// Resolves the `wanted` names with the system's resolver. A name that fails keeps its addresses.
async fn resolve_names(mut wanted: watch::Receiver<BTreeSet<String>>, resolved: watch::Sender<ResolvedNames>) {
    loop {
        let names = wanted.borrow_and_update().clone();
        let results = join_all(names.iter().map(|name| lookup_host((format!("{name}."), 0)))).await;
        resolved.send_modify(|resolved| {
            resolved.retain(|name, _| names.contains(name));
            for (name, result) in names.iter().zip(results) {
                match result {
                    Ok(found) => _ = resolved.insert(name.clone(), found.map(|it| it.ip()).collect()),
                    Err(error) => warn!(name, %error, "cannot resolve the load balancer of an ingress"),
                }
            }
        });
        tokio::select! {
            Ok(()) = wanted.changed() => {}
            () = sleep(RESOLVE_INTERVAL) => {}
        }
    }
}

fn describe_zone(config: &PublicDnsConfig, hosts: &PublicHosts) -> pb::PublicDnsStatus {
    let servers = config
        .name_servers
        .iter()
        .map(|(name, addresses)| pb::PublicNameServer {
            name: name.clone(),
            addresses: addresses.iter().map(IpAddr::to_string).collect(),
        });
    let describe = |(share, target): &(f64, PublicTarget)| pb::PublicResponse {
        percent: (share * 100.0).round() as u32,
        target: target.to_string(),
    };
    let hosts = hosts.iter().map(|(key, host)| pb::PublicHostStatus {
        name: format!("{}{key}", if key.starts_with('.') { "*" } else { "" }),
        is_healthy: host.is_healthy,
        responses: host.choices.iter().map(describe).collect(),
    });
    pb::PublicDnsStatus {
        zone: config.zone.clone(),
        name_servers: servers.collect(),
        hosts: hosts.collect(),
    }
}
