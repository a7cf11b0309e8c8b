//! The watches that feed the index.

use std::{fmt::Debug, mem, pin::pin, time::Duration};

use futures_util::StreamExt;
use k8s_openapi::api::{
    core::v1::{Node, Pod, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::{
    Api, Client,
    core::{ApiResource, PartialObjectMeta},
    runtime::{
        WatchStreamExt,
        watcher::{self, Event, watcher},
    },
};
use mesh::runtime::clock;
use serde::de::DeserializeOwned;
use tracing::warn;

use super::{ClusterDiscovery, index::IndexedObject, objects::WatchedPod};
use crate::watch::{NON_TERMINATED_PODS, WATCH_SECONDS, WatchBackoff, log_watch_error};

/// Page size of lists. Kept small, because a whole page is held in memory and pods are large.
const OBJECTS_PER_PAGE: u32 = 200;
/// How long to wait before listing again after a 403.
const FORBIDDEN_RETRY: Duration = Duration::from_secs(10);
/// The time between two probes of the API server, and the timeout of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl ClusterDiscovery {
    /// Keeps the pods, Services and EndpointSlices up to date. Never returns.
    pub async fn run(&self, client: Client) {
        let config = build_watch_config();
        let pods = Api::<WatchedPod>::all_with(client.clone(), &ApiResource::erase::<Pod>(&()));
        tokio::join!(
            Box::pin(self.follow(pods, config.clone().fields(NON_TERMINATED_PODS))),
            Box::pin(self.follow(Api::<Service>::all(client.clone()), config.clone())),
            Box::pin(self.follow(Api::<EndpointSlice>::all(client), config)),
        );
    }

    /// Keeps the NetworkPolicies up to date. Never returns.
    pub(crate) async fn follow_network_policies(&self, client: Client) {
        Box::pin(self.follow(Api::<NetworkPolicy>::all(client), build_watch_config())).await;
    }

    /// Keeps the nodes' zones up to date. Never returns.
    pub(crate) async fn follow_nodes(&self, client: Client) {
        Box::pin(self.follow(Api::<PartialObjectMeta<Node>>::all(client), build_watch_config())).await;
    }

    /// Keeps [`Self::is_cut_off`] up to date. A watch is no evidence: it notices a silent network only when it times out.
    /// Never returns.
    pub(crate) async fn probe_api_server(&self, client: Client) {
        loop {
            let is_cut_off = match tokio::time::timeout(PROBE_TIMEOUT, client.apiserver_version()).await {
                Ok(Ok(_) | Err(kube::Error::SerdeError(_))) => false,
                Ok(Err(kube::Error::Api(status))) => status.code >= 500,
                Ok(Err(_)) | Err(_) => true,
            };
            self.state.send_modify(|state| state.is_cut_off = is_cut_off);
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn follow<K>(&self, api: Api<K>, config: watcher::Config)
    where
        K: IndexedObject + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        // An API server that is starting can refuse requests that it will allow, so one refusal proves nothing.
        let mut was_refused = false;
        loop {
            let has_listed = self.follow_until_forbidden(api.clone(), config.clone()).await;
            if mem::replace(&mut was_refused, true) && !has_listed {
                self.update(|index| index.set_forbidden(K::KIND));
            }
            warn!(
                "not allowed to list and watch {}; upgrade the Helm chart, whose ClusterRoles allow it",
                K::KIND.as_str()
            );
            tokio::time::sleep(FORBIDDEN_RETRY).await;
        }
    }

    /// Lists and watches until the API server responds with 403. Returns whether a list was completed.
    async fn follow_until_forbidden<K>(&self, api: Api<K>, config: watcher::Config) -> bool
    where
        K: IndexedObject + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let mut events = pin!(watcher(api, config).backoff(WatchBackoff::default()));
        let (mut list, mut listed_at, mut has_listed) = (Vec::new(), clock::now(), false);
        while let Some(event) = events.next().await {
            if event.as_ref().is_err_and(is_forbidden) {
                break;
            }
            match log_watch_error(K::KIND.as_str(), event) {
                Some(Event::Init) => (list, listed_at) = (Vec::new(), clock::now()),
                Some(Event::InitApply(object)) => list.push(object.into_entry()),
                Some(Event::InitDone) => {
                    self.update(|index| index.replace_all::<K>(mem::take(&mut list), listed_at));
                    has_listed = true;
                }
                Some(Event::Apply(object)) => self.update(|index| index.apply(object)),
                Some(Event::Delete(object)) => self.update(|index| index.delete(&object)),
                None => {}
            }
        }
        has_listed
    }
}

fn build_watch_config() -> watcher::Config {
    let config = watcher::Config::default().timeout(WATCH_SECONDS);
    config.page_size(OBJECTS_PER_PAGE)
}

fn is_forbidden(error: &watcher::Error) -> bool {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(kube::Error::Api(status))
        | WatchStartFailed(kube::Error::Api(status))
        | WatchFailed(kube::Error::Api(status))
        | WatchError(status) => status.code == 403,
        _ => false,
    }
}
