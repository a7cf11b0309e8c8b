//! Runs the shared proxy as a Kubernetes pod, and connects the pod watcher to the data plane.

use std::{net::IpAddr, sync::Arc};

use futures_util::future::BoxFuture;
use kubernetes::{
    cluster,
    shared::{self, SharedProxyEvent},
};
use mesh::runtime::Shutdown;
use proxy::shared::{PodLookup, SharedProxy, SidecarlessPod};
use tracing::warn;

use crate::{
    args::ConfigSource,
    daemon::load_proxy_config,
    failure::{CliResult, OrFail},
};

struct ClusterPodSource {
    pods: shared::ClusterPods,
    /// The base proxy configuration. Each pod that the shared proxy serves overrides it with its own values.
    settings: ConfigSource,
}

fn to_proxy_pod(pod: &shared::TrackedPod) -> SidecarlessPod {
    SidecarlessPod {
        name: Arc::clone(&pod.name),
        uid: Arc::clone(&pod.uid),
        ending: pod.ending.clone(),
        gone: pod.gone.clone(),
    }
}

impl PodLookup for ClusterPodSource {
    fn at(&self, address: IpAddr) -> BoxFuture<'_, Result<SidecarlessPod, &'static str>> {
        Box::pin(async move { Ok(to_proxy_pod(&*self.pods.find_by_address(address).await?)) })
    }

    fn owner(&self, address: IpAddr) -> Option<SidecarlessPod> {
        self.pods.owner(address).map(|pod| to_proxy_pod(&pod))
    }

    fn settings(&self, pod: &SidecarlessPod) -> Option<proxy::Config> {
        let mut settings = self.settings.clone();
        settings.set.extend(self.pods.proxy_config(&pod.name, &pod.uid)?);
        let read = load_proxy_config(settings);
        read.inspect_err(
            |error| warn!(%error, pod = %pod.name, "invalid proxy configuration; the pod cannot use the shared proxy"),
        )
        .ok()
    }
}

/// Runs a shared proxy until shutdown.
pub(crate) async fn run_shared_proxy_pod(settings: ConfigSource, stop: &Shutdown) -> CliResult {
    let config = load_proxy_config(settings.clone())?;
    let pods = shared::ClusterPods::default();
    let cluster_pods = Arc::new(ClusterPodSource {
        pods: pods.clone(),
        settings,
    });
    let name = cluster::required_env("POD_NAME").or_fail()?;
    let proxy = SharedProxy::new(config, name, cluster_pods).or_fail()?;
    let following = shared::watch_cluster(pods, |news| match news {
        SharedProxyEvent::Calls(calls) => proxy.set_listeners(&calls),
        SharedProxyEvent::Serves(pod) => proxy.ensure_proxy(&to_proxy_pod(pod)),
        SharedProxyEvent::Complete => proxy.finish_initial_sync(),
    });
    tokio::select! {
        ended = following => ended.or_fail(),
        ended = proxy.clone().finish(stop) => ended.or_fail(),
    }
}
