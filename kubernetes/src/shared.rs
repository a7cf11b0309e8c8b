//! Cluster state for the shared proxy: the pods, and the Services that the controller creates for imports. Keeps the
//! last known state during API server outages.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    mem,
    net::IpAddr,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt;
use k8s_openapi::{
    api::core::v1::{Pod as ClusterPod, Service},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    Api, Client, ResourceExt,
    core::{ApiResource, DynamicObject},
    runtime::{WatchStreamExt, watcher, watcher::Event},
};
use mesh::{
    identity::system,
    model::{Labels, ServiceName},
    runtime::Shutdown,
};
use serde_json::json;
use tokio::sync::watch;

use crate::{
    cluster::KubeClusterError,
    inject,
    pod::has_sidecar,
    watch::{NON_TERMINATED_PODS, WATCH_SECONDS, WatchBackoff, log_watch_error},
};

#[doc(hidden)]
pub use crate::compat::shared::*;

/// Label of the Services that target shared proxies.
pub(crate) const IMPORT_LABEL: (&str, &str) = ("isthmus.dev/import", "true");
/// Annotation: the imported service, such as `pay.shop`.
pub(crate) const SERVICE: &str = "isthmus.dev/service";
/// Annotation: the labels of the pods that other clusters call, as JSON. Empty if this cluster does not export the
/// service.
pub(crate) const SELECTOR: &str = "isthmus.dev/selector";

/// How long to wait for an unknown pod IP: a container can start before the API server reports its address.
const POD_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// How often served pods are announced again, in case the proxy had no capacity for one.
const REANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);

/// A cluster change that a shared proxy must act on.
#[derive(Debug)]
pub enum SharedProxyEvent<'a> {
    /// The target of each listening port, such as `pay.shop:80`.
    Calls(BTreeMap<u16, Arc<str>>),
    /// This sidecarless pod backs an exported service. Repeated periodically.
    Serves(&'a Arc<TrackedPod>),
    /// The initial sync is complete. Sent once.
    Complete,
}

/// One pod instance. A later pod with the same name is a different instance.
#[derive(Debug)]
pub struct TrackedPod {
    /// Namespace and name, such as `shop/pay-0`.
    pub name: Arc<str>,
    /// Distinguishes this pod from others with the same name.
    pub uid: Arc<str>,
    /// The `KEY=VALUE` configuration that a sidecar would have; `None` if the pod has a sidecar.
    pub settings: Option<Vec<String>>,
    /// Triggered when the pod starts terminating.
    pub ending: Shutdown,
    /// Triggered when the pod is gone.
    pub gone: Shutdown,
    /// The pod's IPs. Empty for host network pods, which share the node's address.
    addresses: Vec<IpAddr>,
    labels: Labels,
}

/// The cluster's pods, by name and address. Clones share the same state.
#[derive(Clone, Default)]
pub struct ClusterPods(Arc<watch::Sender<PodIndex>>);

#[derive(Default)]
struct PodIndex {
    by_name: HashMap<Arc<str>, Arc<TrackedPod>>,
    by_address: HashMap<IpAddr, Arc<TrackedPod>>,
}

impl PodIndex {
    fn put(&mut self, mut pod: TrackedPod) -> Arc<TrackedPod> {
        if let Some(before) = self.by_name.get(&pod.name) {
            if before.uid == pod.uid {
                if pod.ending.is_triggered() {
                    before.ending.trigger();
                }
                (pod.ending, pod.gone) = (before.ending.clone(), before.gone.clone());
            } else {
                self.remove(&pod.name.clone());
            }
        }
        let pod = Arc::new(pod);
        for address in &pod.addresses {
            // An IP can be reused before the old pod's last events arrive. A terminating pod must not take it back.
            let holder = self.by_address.get(address);
            if !pod.ending.is_triggered() || holder.is_none_or(|holder| holder.uid == pod.uid) {
                self.by_address.insert(*address, Arc::clone(&pod));
            }
        }
        self.by_name.insert(Arc::clone(&pod.name), Arc::clone(&pod));
        pod
    }

    fn remove(&mut self, name: &str) {
        let Some(pod) = self.by_name.remove(name) else { return };
        pod.ending.trigger();
        pod.gone.trigger();
        for address in &pod.addresses {
            if self.by_address.get(address).is_some_and(|holder| holder.uid == pod.uid) {
                self.by_address.remove(address);
            }
        }
    }
}

impl ClusterPods {
    /// Looks up the sidecarless pod with this IP, waiting briefly for a new pod. The error explains why the shared
    /// proxy cannot act for the caller.
    pub async fn find_by_address(&self, address: IpAddr) -> Result<Arc<TrackedPod>, &'static str> {
        let mut known = self.0.subscribe();
        let found = known.wait_for(|known| known.by_address.contains_key(&address));
        let Ok(Ok(known)) = tokio::time::timeout(POD_LOOKUP_TIMEOUT, found).await else {
            return Err("no pod has this address; pods on the host's network cannot call other clusters");
        };
        let pod = &known.by_address[&address];
        if pod.settings.is_none() {
            return Err("the pod has a sidecar; call the service by its name");
        }
        Ok(Arc::clone(pod))
    }

    /// The pod that has this IP now, with or without a sidecar.
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Option<Arc<TrackedPod>> {
        self.0.borrow().by_address.get(&address).cloned()
    }

    /// The configuration that a sidecar of this pod would have; `None` if the pod is gone.
    #[must_use]
    pub fn proxy_config(&self, name: &str, uid: &str) -> Option<Vec<String>> {
        let known = self.0.borrow();
        let pod = known.by_name.get(name).filter(|pod| *pod.uid == *uid)?;
        pod.settings.clone()
    }

    /// Replaces all pods with a new list.
    fn replace(&self, list: Vec<TrackedPod>) {
        let names: HashSet<_> = list.iter().map(|pod| Arc::clone(&pod.name)).collect();
        self.0.send_modify(|known| {
            let gone = known.by_name.keys().filter(|name| !names.contains(*name));
            for name in gone.cloned().collect::<Vec<_>>() {
                known.remove(&name);
            }
            for pod in list {
                known.put(pod);
            }
        });
    }

    fn put(&self, pod: TrackedPod) -> Arc<TrackedPod> {
        let mut put = None;
        self.0.send_modify(|known| put = Some(known.put(pod)));
        put.expect("the closure has run")
    }

    fn remove(&self, pod: &TrackedPod) {
        self.0.send_modify(|known| {
            if known.by_name.get(&pod.name).is_some_and(|held| held.uid == pod.uid) {
                known.remove(&pod.name);
            }
        });
    }
}

fn parse_pod(pod: &DynamicObject) -> TrackedPod {
    let is_host = pod.data["spec"]["hostNetwork"] == true;
    let addresses = pod.data["status"]["podIPs"].as_array().into_iter().flatten();
    let addresses = addresses.filter_map(|address| address["ip"].as_str()?.parse().ok());
    let addresses: Vec<_> = addresses.filter(|_| !is_host).collect();
    let (whole, ending) = (json!(pod), Shutdown::default());
    if pod.metadata.deletion_timestamp.is_some() {
        ending.trigger();
    }
    TrackedPod {
        name: format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any()).into(),
        uid: pod.uid().unwrap_or_default().into(),
        settings: (!has_sidecar(&whole)).then(|| inject::proxy_config_overrides(&whole, addresses.first())),
        ending,
        gone: Shutdown::default(),
        addresses,
        labels: pod.metadata.labels.clone().unwrap_or_default().into_iter().collect(),
    }
}

/// Watches pods and import Services until dropped, reporting changes to the callback. Fails outside a pod or without an
/// API token.
pub async fn watch_cluster(pods: ClusterPods, on_event: impl Fn(SharedProxyEvent<'_>)) -> Result<(), KubeClusterError> {
    watch_pods_and_imports(crate::client::connect_api_server().await?, pods, on_event).await;
    Ok(())
}

async fn watch_pods_and_imports(client: Client, pods: ClusterPods, on_event: impl Fn(SharedProxyEvent<'_>)) {
    let settings = watcher::Config::default().timeout(WATCH_SECONDS);
    let all = Api::all_with(client.clone(), &ApiResource::erase::<ClusterPod>(&()));
    let services = Api::<Service>::namespaced(client, system::NAMESPACE);
    let leading = settings.clone().labels(&[IMPORT_LABEL.0, IMPORT_LABEL.1].join("="));
    let mut changed_pods = pin!(watcher(all, settings.fields(NON_TERMINATED_PODS)).backoff(WatchBackoff::default()));
    let mut changed_services = pin!(watcher(services, leading).backoff(WatchBackoff::default()));
    let (mut held, mut new_services, mut new_pods) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    let (mut has_pods, mut has_services, mut is_complete) = (false, false, false);
    let mut selectors = Vec::new();
    let mut again = tokio::time::interval(REANNOUNCE_INTERVAL);
    loop {
        // The pod that changed; `None` means that all pods must be rechecked.
        let mut changed = None;
        tokio::select! {
            Some(event) = changed_pods.next() => match log_watch_error("pods", event) {
                None => continue,
                Some(Event::Init) => {
                    new_pods.clear();
                    continue;
                }
                Some(Event::InitApply(pod)) => {
                    new_pods.push(parse_pod(&pod));
                    continue;
                }
                Some(Event::InitDone) => {
                    pods.replace(mem::take(&mut new_pods));
                    has_pods = true;
                }
                Some(Event::Apply(pod)) => changed = Some(pods.put(parse_pod(&pod))),
                Some(Event::Delete(pod)) => {
                    pods.remove(&parse_pod(&pod));
                    continue;
                }
            },
            Some(event) = changed_services.next() => {
                match log_watch_error("Services", event) {
                    None => continue,
                    Some(Event::Init) => new_services.clear(),
                    Some(Event::InitApply(service)) => drop(new_services.insert(service.name_any(), service)),
                    Some(Event::InitDone) => (held, has_services) = (mem::take(&mut new_services), true),
                    Some(Event::Apply(service)) => drop(held.insert(service.name_any(), service)),
                    Some(Event::Delete(service)) => drop(held.remove(&service.name_any())),
                }
                if has_services {
                    selectors = held.values().filter_map(parse_export_selector).collect();
                    on_event(SharedProxyEvent::Calls(map_ports_to_targets(held.values())));
                }
            }
            _ = again.tick() => {}
        }
        if !has_pods || !has_services {
            continue;
        }
        let announce = |pod: &Arc<TrackedPod>| {
            let is_bare = pod.settings.is_some() && !pod.addresses.is_empty() && !pod.ending.is_triggered();
            let selects = |(namespace, labels): &(String, Labels)| {
                pod.name.split('/').next() == Some(namespace) && pod.labels.has_all(labels)
            };
            if is_bare && selectors.iter().any(selects) {
                on_event(SharedProxyEvent::Serves(pod));
            }
        };
        match &changed {
            Some(pod) => announce(pod),
            None => pods.0.borrow().by_name.values().for_each(announce),
        }
        if !mem::replace(&mut is_complete, true) {
            on_event(SharedProxyEvent::Complete);
        }
    }
}

fn parse_imported_service(service: &Service) -> Option<ServiceName> {
    service.annotations().get(SERVICE)?.parse().ok()
}

fn map_ports_to_targets<'a>(services: impl Iterator<Item = &'a Service>) -> BTreeMap<u16, Arc<str>> {
    let mut calls = BTreeMap::new();
    for service in services {
        let Some(name) = parse_imported_service(service) else {
            continue;
        };
        for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
            let is_tcp = port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP");
            if let (Some(IntOrString::Int(target)), true) = (&port.target_port, is_tcp)
                && let Ok(target) = u16::try_from(*target)
            {
                calls.insert(target, format!("{name}:{}", port.port).into());
            }
        }
    }
    calls
}

/// The namespace and the labels of the pods that serve a service here.
fn parse_export_selector(service: &Service) -> Option<(String, Labels)> {
    let labels: Labels = serde_json::from_str(service.annotations().get(SELECTOR)?).ok()?;
    let namespace = parse_imported_service(service)?.namespace().to_string();
    (!labels.is_empty()).then_some((namespace, labels))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::Value;

    use super::*;
    use crate::controller::testing::MockApiServer;

    fn build_test_pod(name: &str, ip: &str, spec: Value) -> Value {
        json!({"metadata": {"name": name, "uid": name, "namespace": "shop", "labels": {"app": "pay"}}, "spec": spec, "status": {"podIPs": [{"ip": ip}]}})
    }

    #[tokio::test]
    async fn tracks_pods_by_ip_and_reports_those_of_exported_services() {
        let server = MockApiServer::start().await;
        server.put(
            "api/v1",
            "pods",
            build_test_pod("pay-1", "10.1.0.1", json!({"serviceAccountName": "pay"})),
        );
        server.put(
            "api/v1",
            "pods",
            build_test_pod("node-1", "10.0.0.1", json!({"hostNetwork": true})),
        );
        let sidecar = json!({"initContainers": [{"name": inject::PROXY}]});
        server.put("api/v1", "pods", build_test_pod("meshed-1", "10.1.0.9", sidecar));
        let service = |selector: &str| {
            json!({
                "metadata": {"name": "import-pay", "namespace": system::NAMESPACE, "labels": {IMPORT_LABEL.0: IMPORT_LABEL.1},
                    "annotations": {SERVICE: "pay.shop", SELECTOR: selector}},
                "spec": {"ports": [{"port": 80, "targetPort": 20000}, {"port": 53, "targetPort": 20001, "protocol": "UDP"}]},
            })
        };
        server.put("api/v1", "services", service(""));
        let (pods, events) = (ClusterPods::default(), Mutex::new(Vec::new()));
        let record_event = |news: SharedProxyEvent<'_>| {
            events.lock().unwrap().push(match news {
                SharedProxyEvent::Serves(pod) => format!("serves {}", pod.name),
                news => format!("{news:?}"),
            });
        };
        let wait_for_event = async |wanted: &str| {
            while !events.lock().unwrap().iter().any(|news| news.contains(wanted)) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let steps = async {
            wait_for_event("Complete").await;
            wait_for_event(r#"Calls({20000: "pay.shop:80"})"#).await;
            assert!(!format!("{events:?}").contains("serves"), "it is not exported");
            server.put("api/v1", "services", service(r#"{"app": "pay"}"#));
            wait_for_event("serves shop/pay-1").await;
            server.put("api/v1", "pods", build_test_pod("pay-2", "10.1.0.2", json!({})));
            wait_for_event("serves shop/pay-2").await;
            let all = format!("{events:?}");
            assert!(!all.contains("meshed-1") && !all.contains("node-1"), "{all}");

            let at = async |ip: &str| pods.find_by_address(ip.parse().unwrap()).await;
            let name = async |ip: &str| at(ip).await.map(|pod| pod.name.to_string());
            let first = at("10.1.0.1").await.unwrap();
            let settings = first.settings.as_ref().unwrap().join(" ");
            assert!(settings.contains("workload.service_account=\"pay\""), "{settings}");
            assert!(at("10.1.0.9").await.is_err_and(|why| why.contains("sidecar")));
            assert!(at("10.0.0.1").await.is_err_and(|why| why.contains("host's network")));

            // A new pod reuses the IP while events for the old pod are still arriving.
            server.put("api/v1", "pods", build_test_pod("pay-3", "10.1.0.1", json!({})));
            wait_for_event("serves shop/pay-3").await;
            let mut ending = build_test_pod("pay-1", "10.1.0.1", json!({}));
            (ending["metadata"]["uid"], ending["metadata"]["deletionTimestamp"]) =
                (first.uid.as_ref().into(), "2026-10-01T10:00:00Z".into());
            server.put("api/v1", "pods", ending);
            first.ending.triggered().await;
            assert_eq!(name("10.1.0.1").await.as_deref(), Ok("shop/pay-3"));
            server.delete("api/v1", "pods", "shop", "pay-1");
            first.gone.triggered().await;
            assert_eq!(name("10.1.0.1").await.as_deref(), Ok("shop/pay-3"));

            // A new pod with the same name is a different instance.
            let before = at("10.1.0.2").await.unwrap();
            let mut next = build_test_pod("pay-2", "10.1.0.4", json!({}));
            next["metadata"]["uid"] = "next".into();
            server.put("api/v1", "pods", next);
            before.gone.triggered().await;
            assert_eq!(&*at("10.1.0.4").await.unwrap().uid, "next");
        };
        tokio::select! {
            () = watch_pods_and_imports(server.client(), pods.clone(), record_event) => {}
            done = tokio::time::timeout(Duration::from_secs(30), steps) => done.unwrap(),
        }
    }
}
