//! Sends pods to another node while this one cannot follow the cluster's pods. If no node can, they stay and keep their
//! last state.

use std::{sync::Arc, time::Duration};

use proto::admin::v1::{PodWatchStatusRequest, admin_client::AdminClient};
use tracing::{info, warn};

use crate::node::{cluster_rpc::NodeClients, context::NodeContext, environment::delayed_interval};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Nodes notice the start and the end of an API server outage at slightly different times, which must move no pods.
const CHECKS_BEFORE_REDIRECT: u32 = 3;

/// Keeps `redirects_pods` up to date until dropped. Returns at once outside Kubernetes.
pub(crate) async fn monitor_pod_watch(context: Arc<NodeContext>) {
    let Some(directory) = &context.pod_directory else {
        return;
    };
    let (mut tick, mut nodes) = (delayed_interval(CHECK_INTERVAL), NodeClients::default());
    let mut checks_behind = 0_u32;
    loop {
        tick.tick().await;
        let is_behind = !directory.is_current() && is_another_node_current(&context, &mut nodes).await;
        checks_behind = if is_behind { checks_behind.saturating_add(1) } else { 0 };
        let redirects = checks_behind >= CHECKS_BEFORE_REDIRECT;
        match (context.redirects_pods.send_replace(redirects), redirects) {
            (false, true) => warn!("cannot watch the cluster's pods; sending their proxies to other nodes"),
            (true, false) => info!("accepting the proxies of pods again"),
            _ => {}
        }
    }
}

async fn is_another_node_current(context: &NodeContext, nodes: &mut NodeClients) -> bool {
    nodes.retry_unresponsive_nodes();
    let call = |mut admin: AdminClient<_>| async move { admin.get_pod_watch_status(PodWatchStatusRequest {}).await };
    let others = nodes.query_all(context, call).await;
    others.iter().any(|status| status.is_current)
}
