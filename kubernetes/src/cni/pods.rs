//! The pods of this node, and which of them need capture rules from the agent.

use std::{future::ready, net::IpAddr, time::Duration};

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client,
    runtime::{
        WatchStreamExt,
        reflector::{self, ObjectRef, Store},
        watcher::{self, Event},
    },
};
use mesh::runtime::ReadinessGuard;
use serde_json::json;
use tokio::time::timeout;

use super::protocol::CaptureRequest;
use crate::{
    inject::{CAPTURE, InjectAnnotationError, PROXY, read_capture_arguments},
    watch::{NON_TERMINATED_PODS, WATCH_SECONDS, log_watch_error},
};

/// How long the API server may delay a pod that the watch has not delivered yet.
const API_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `isthmus capture apply` for a pod, or what is wrong with its annotations.
pub(super) type CaptureArguments = Result<Vec<String>, InjectAnnotationError>;

/// One run of a sidecar that has not become ready, possibly for lack of rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StartingSidecar {
    /// `namespace/name`.
    pub(super) pod: String,
    pub(super) address: IpAddr,
    container_id: Option<String>,
}

#[derive(Clone)]
pub(super) struct NodePods {
    client: Client,
    store: Store<Pod>,
}

impl NodePods {
    /// Returns the pods and the task that keeps them current. The task drops `unready` once it has listed them.
    pub(super) fn watch(
        client: Client,
        node: &str,
        unready: ReadinessGuard,
    ) -> (Self, impl Future<Output = ()> + Send + use<>) {
        let fields = format!("spec.nodeName={node},{NON_TERMINATED_PODS}");
        let settings = watcher::Config::default().timeout(WATCH_SECONDS).fields(&fields);
        let events = watcher::watcher(Api::<Pod>::all(client.clone()), settings).default_backoff();
        let (store, writer) = reflector::store();
        let mut unready = Some(unready);
        let watching = events.reflect(writer).for_each(move |event| {
            if let Some(Event::InitDone) = log_watch_error("pods", event) {
                drop(unready.take());
            }
            ready(())
        });
        (Self { client, store }, watching)
    }

    /// Returns `None` if the pod needs no rules from the agent, and an error if that is unknown.
    pub(super) async fn find_capture_arguments(
        &self,
        request: &CaptureRequest,
    ) -> Result<Option<CaptureArguments>, String> {
        // Without a UID, the stored pod could be an earlier one of the same name.
        let stored = self
            .store
            .get(&ObjectRef::new(&request.name).within(&request.namespace));
        if let Some(pod) = stored.filter(|pod| pod.metadata.uid == request.uid) {
            return Ok(derive_capture_arguments(&pod));
        }
        let api = Api::<Pod>::namespaced(self.client.clone(), &request.namespace);
        let fetched = timeout(API_TIMEOUT, Box::pin(api.get_opt(&request.name))).await;
        let fetched = fetched.map_err(|_| format!("the API server did not respond within {API_TIMEOUT:?}"))?;
        // A static pod is unknown to the API server, or has another UID there.
        let is_same = |pod: &Pod| request.uid.is_none() || pod.metadata.uid == request.uid;
        let pod = fetched.map_err(|error| error.to_string())?.filter(is_same);
        Ok(pod.as_ref().and_then(derive_capture_arguments))
    }

    pub(super) fn list_starting_sidecars(&self) -> Vec<(StartingSidecar, CaptureArguments)> {
        let pods = self.store.state().into_iter();
        pods.filter_map(|pod| Some((find_starting_sidecar(&pod)?, derive_capture_arguments(&pod)?)))
            .collect()
    }
}

/// A pod needs rules from the agent if it has the sidecar but not the init container.
fn derive_capture_arguments(pod: &Pod) -> Option<CaptureArguments> {
    let spec = pod.spec.as_ref().filter(|spec| spec.host_network != Some(true))?;
    let has = |name: &str| {
        spec.init_containers
            .iter()
            .flatten()
            .any(|container| container.name == name)
    };
    let annotated = || json!({"metadata": {"annotations": pod.metadata.annotations}});
    (has(PROXY) && !has(CAPTURE)).then(|| read_capture_arguments(&annotated()))
}

fn find_starting_sidecar(pod: &Pod) -> Option<StartingSidecar> {
    let status = pod.status.as_ref()?;
    let mut containers = status.init_container_statuses.iter().flatten();
    let sidecar = containers.find(|container| container.name == PROXY)?;
    if sidecar.started == Some(true) || sidecar.state.as_ref()?.running.is_none() {
        return None;
    }
    Some(StartingSidecar {
        pod: format!("{}/{}", pod.metadata.namespace.as_ref()?, pod.metadata.name.as_ref()?),
        address: status.pod_ip.as_ref()?.parse().ok()?,
        container_id: sidecar.container_id.clone(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn build_pod(spec: Value, status: Value) -> Pod {
        let metadata = json!({"namespace": "shop", "name": "pay", "annotations": {"isthmus.dev/skip-ports": "25"}});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn only_sidecars_without_the_init_container_get_rules() {
        let derive = |names: &[&str], is_host_network: bool| {
            let init: Vec<_> = names.iter().map(|name| json!({"name": name})).collect();
            let spec = json!({"containers": [], "initContainers": init, "hostNetwork": is_host_network});
            derive_capture_arguments(&build_pod(spec, json!({}))).map(|arguments| arguments.unwrap().join(" "))
        };
        let expected = "capture apply --all-but=2102 --skip-port=25 --inbound=all";
        assert_eq!(derive(&[PROXY], false).as_deref(), Some(expected));
        assert_eq!(derive(&[CAPTURE, PROXY], false), None);
        assert_eq!(derive(&["migrate"], false), None);
        assert_eq!(derive(&[PROXY], true), None);
    }

    #[test]
    fn a_sidecar_is_starting_from_its_launch_until_its_probe_passes() {
        for (state, started, is_starting) in [
            ("waiting", false, false),
            ("running", false, true),
            ("running", true, false),
        ] {
            let sidecar = json!({"name": PROXY, "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": {state: {}}, "started": started});
            let status = json!({"podIP": "fd00::5", "initContainerStatuses": [sidecar]});
            let found = find_starting_sidecar(&build_pod(json!({"containers": []}), status));
            assert_eq!(found.is_some(), is_starting, "{state}, {started}");
        }
    }
}
