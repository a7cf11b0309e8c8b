//! What the cluster has, as the watches tell it, and what the registry should therefore have: for each Service with a selector an object
//! that says which pods serve it. Thousands of pods are a few kins here. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    mem,
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::{Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::{
    core::{NotUsed, Object, ObjectMeta},
    runtime::watcher::Event,
};
use mesh::{
    identity::system,
    model::{ClusterId, Namespace, Protocol, ServiceAccount, ServiceName},
    rules::API_VERSION,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::{MANAGED_BY, Name, Objects};

/// What the registry gets for a Service.
pub(super) const SELECTOR: &str = "ServiceSelector";
/// Their Services are part of the infrastructure, and have no proxies.
const LEFT_OUT: [&str; 2] = [system::NAMESPACE, "kube-system"];

/// A pod, without all that does not matter here.
pub(super) type Pod = Object<PodSpec, NotUsed>;

/// Who it runs as.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PodSpec {
    service_account_name: String,
}

/// What pods have in common that are alike.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Kin {
    namespace: Namespace,
    labels: BTreeMap<String, String>,
    account: ServiceAccount,
}

/// What matters of a Service.
#[derive(Debug, PartialEq, Eq)]
struct Served {
    selector: BTreeMap<String, String>,
    headless: bool,
    cluster_ips: Vec<String>,
    ports: Vec<Value>,
}

/// Everything seen so far.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    services: Seen<Arc<Served>>,
    pods: Seen<Arc<Kin>>,
    /// Each kin once, however many pods are of it.
    kins: HashSet<Arc<Kin>>,
    /// What was wanted last, and of what it was made.
    made: HashMap<Name, (Arc<Served>, Arc<Value>)>,
}

impl Cluster {
    /// Takes news of a Service; says whether they matter.
    pub(super) fn service(&mut self, event: Event<Service>) -> bool {
        self.services.take(event, |service| {
            let served = served(service).map(Arc::new);
            (mem::take(&mut service.metadata), served)
        })
    }

    /// Takes news of a pod; says whether they matter: only the first and the last pod of a kin do.
    pub(super) fn pod(&mut self, event: Event<Pod>) -> bool {
        let (is_list, before) = (matches!(event, Event::InitDone), self.kins.len());
        let kins = &mut self.kins;
        let is_new = self.pods.take(event, |pod| {
            let kin = kin(pod).map(|kin| match kins.get(&kin) {
                Some(known) => Arc::clone(known),
                None => {
                    let kin = Arc::new(kin);
                    kins.insert(Arc::clone(&kin));
                    kin
                }
            });
            (mem::take(&mut pod.metadata), kin)
        });
        is_new && (is_list || kins.len() > before || kins.iter().any(|kin| Arc::strong_count(kin) == 1))
    }

    /// What the registry should have. None before all Services and pods are known: what is missing would be taken for deleted.
    pub(super) fn wanted(&mut self, cluster: &ClusterId) -> Option<Objects> {
        if !self.services.is_complete || !self.pods.is_complete {
            return None;
        }
        self.kins.retain(|kin| Arc::strong_count(kin) > 1);
        // By each label, so that a Service does not look at all pods of its namespace.
        let mut kins: HashMap<_, Vec<&Kin>> = HashMap::new();
        for kin in &self.kins {
            for label in &kin.labels {
                kins.entry((kin.namespace.as_str(), label)).or_default().push(kin);
            }
        }
        self.made
            .retain(|name, (served, _)| self.services.held.get(name) == Some(served));
        let object = |(name, served): (&Name, &Arc<Served>)| {
            let labeled = served.selector.iter();
            let labeled = labeled.map(|label| {
                kins.get(&(name.namespace.as_str(), label))
                    .map_or(&[][..], Vec::as_slice)
            });
            let fewest = labeled.min_by_key(|kins| kins.len()).unwrap_or_default();
            let serving = fewest.iter().filter(|kin| {
                served
                    .selector
                    .iter()
                    .all(|(key, value)| kin.labels.get(key) == Some(value))
            });
            let accounts: BTreeSet<_> = serving.map(|kin| kin.account.as_str()).collect();
            if let Some((_, made)) = self.made.get(name)
                && made["spec"]["accounts"]
                    .as_array()
                    .is_some_and(|made| made.iter().eq(&accounts))
            {
                return (name.clone(), Arc::clone(made));
            }
            let made = Arc::new(served.object(name, &accounts, cluster));
            self.made.insert(name.clone(), (Arc::clone(served), Arc::clone(&made)));
            (name.clone(), made)
        };
        Some(self.services.held.iter().map(object).collect())
    }
}

impl Served {
    fn object(&self, name: &Name, accounts: &BTreeSet<&str>, cluster: &ClusterId) -> Value {
        let mut object = json!({
            "apiVersion": API_VERSION,
            "kind": SELECTOR,
            "metadata": {"name": name.name, "namespace": name.namespace, "labels": {MANAGED_BY.0: MANAGED_BY.1}},
            "spec": {"selector": self.selector, "accounts": accounts, "ports": self.ports},
        });
        if self.headless {
            object["spec"]["headless"] = true.into();
        } else if !self.cluster_ips.is_empty() {
            object["spec"]["clusterIPs"] = json!(self.cluster_ips);
            object["spec"]["cluster"] = cluster.as_str().into();
        }
        object
    }
}

/// Objects of one kind, as lists and changes tell them.
#[derive(Debug)]
struct Seen<T> {
    held: BTreeMap<Name, T>,
    /// A list that is not complete yet.
    fresh: BTreeMap<Name, T>,
    is_complete: bool,
}

impl<T> Default for Seen<T> {
    fn default() -> Self {
        Self {
            held: BTreeMap::new(),
            fresh: BTreeMap::new(),
            is_complete: false,
        }
    }
}

impl<T: PartialEq> Seen<T> {
    /// `read` gives the metadata of an object and what matters of it, if anything does.
    fn take<K>(&mut self, event: Event<K>, read: impl FnOnce(&mut K) -> (ObjectMeta, Option<T>)) -> bool {
        let read = |mut object: K| {
            let (metadata, value) = read(&mut object);
            let name = Name {
                kind: SELECTOR,
                namespace: metadata.namespace.unwrap_or_default(),
                name: metadata.name.unwrap_or_default(),
            };
            (name, value)
        };
        match event {
            Event::Init => self.fresh.clear(),
            Event::InitApply(object) => {
                if let (name, Some(value)) = read(object) {
                    self.fresh.insert(name, value);
                }
            }
            Event::InitDone => {
                let fresh = mem::take(&mut self.fresh);
                let is_new = !self.is_complete || fresh != self.held;
                (self.held, self.is_complete) = (fresh, true);
                return is_new;
            }
            Event::Apply(object) => {
                let (name, value) = read(object);
                let Some(value) = value else {
                    return self.held.remove(&name).is_some();
                };
                let is_new = self.held.get(&name) != Some(&value);
                self.held.insert(name, value);
                return is_new;
            }
            Event::Delete(object) => return self.held.remove(&read(object).0).is_some(),
        }
        false
    }
}

/// None where the mesh has no name for its account: then it cannot serve anything.
fn kin(pod: &mut Pod) -> Option<Kin> {
    let account = match pod.spec.service_account_name.as_str() {
        "" => "default",
        account => account,
    };
    Some(Kin {
        namespace: Namespace::parse(pod.metadata.namespace.as_deref()?).ok()?,
        labels: pod.metadata.labels.take().unwrap_or_default(),
        account: ServiceAccount::parse(account).ok()?,
    })
}

/// None where the registry needs nothing: no selector, no TCP, or not for the mesh.
fn served(service: &mut Service) -> Option<Served> {
    let metadata = &service.metadata;
    let namespace = metadata.namespace.as_deref()?;
    ServiceName::new(metadata.name.as_deref()?, Namespace::parse(namespace).ok()?).ok()?;
    let spec = service.spec.take()?;
    let selector = spec.selector.filter(|selector| !selector.is_empty())?;
    let ports: Vec<_> = spec.ports.unwrap_or_default().iter().filter_map(port).collect();
    if ports.is_empty() || spec.type_.as_deref() == Some("ExternalName") || LEFT_OUT.contains(&namespace) {
        return None;
    }
    Some(Served {
        selector,
        headless: spec.cluster_ip.as_deref() == Some("None"),
        cluster_ips: spec.cluster_ips.unwrap_or_default(),
        ports,
    })
}

fn port(port: &ServicePort) -> Option<Value> {
    if port.protocol.as_deref().is_some_and(|protocol| protocol != "TCP") {
        return None;
    }
    let target = match &port.target_port {
        None | Some(IntOrString::Int(0)) => port.port.into(),
        Some(IntOrString::Int(number)) => Value::from(*number),
        Some(IntOrString::String(name)) => name.as_str().into(),
    };
    let mut object = json!({"port": port.port, "targetPort": target, "protocol": protocol(port).as_str()});
    if let Some(name) = &port.name {
        object["name"] = name.as_str().into();
    }
    Some(object)
}

/// As Istio reads it: `appProtocol`, else the port's name up to the first `-`. Without a word only the usual ports of HTTP are HTTP: bytes
/// that are carried as they are arrive in any case.
fn protocol(port: &ServicePort) -> Protocol {
    let prefix = |name: &str| name.split('-').next().unwrap_or_default().to_lowercase();
    let said = port.app_protocol.as_ref().map(|said| said.to_lowercase());
    match said.or_else(|| port.name.as_deref().map(prefix)).as_deref() {
        Some("http" | "kubernetes.io/ws") => Protocol::Http,
        Some("http2" | "h2c" | "kubernetes.io/h2c") => Protocol::Http2,
        Some("grpc") => Protocol::Grpc,
        None | Some("") if matches!(port.port, 80 | 8080) => Protocol::Http,
        _ => Protocol::Tcp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eu() -> ClusterId {
        "eu".parse().unwrap()
    }

    fn read<K: serde::de::DeserializeOwned>(value: Value) -> K {
        serde_json::from_value(value).unwrap()
    }

    fn pod(name: &str, app: &str, account: &str) -> Pod {
        read(
            json!({"metadata": {"name": name, "namespace": "shop", "labels": {"app": app, "pod": "x"}},
            "spec": {"serviceAccountName": account, "containers": []}, "status": {"phase": "Running"}}),
        )
    }

    fn service(namespace: &str, name: &str, spec: Value) -> Service {
        read(json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec}))
    }

    fn complete(services: Vec<Service>, pods: Vec<Pod>) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.service(Event::Init);
        cluster.pod(Event::Init);
        for service in services {
            assert!(!cluster.service(Event::InitApply(service)));
        }
        for pod in pods {
            assert!(!cluster.pod(Event::InitApply(pod)));
        }
        assert_eq!(cluster.wanted(&eu()), None, "the lists are not complete");
        assert!(cluster.service(Event::InitDone));
        assert_eq!(cluster.wanted(&eu()), None, "pods are not complete");
        assert!(cluster.pod(Event::InitDone));
        cluster
    }

    fn pay() -> Service {
        service(
            "shop",
            "pay",
            json!({"selector": {"app": "pay"}, "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"], "ports": [
                {"name": "http-web", "port": 80, "targetPort": "web", "protocol": "TCP"},
                {"name": "db", "port": 5432, "targetPort": 5432},
                {"name": "dns", "port": 53, "protocol": "UDP"},
            ]}),
        )
    }

    #[test]
    fn a_service_is_wanted_with_its_ports_and_the_accounts_of_its_pods() {
        let pods = vec![
            pod("pay-2", "pay", "pay"),
            pod("pay-1", "pay", "batch"),
            pod("web-1", "web", "web"),
        ];
        let wanted = complete(vec![pay()], pods).wanted(&eu()).unwrap();
        let object = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
            "metadata": {"name": "pay", "namespace": "shop", "labels": {"isthmus.dev/managed-by": "controller"}},
            "spec": {"selector": {"app": "pay"}, "accounts": ["batch", "pay"], "clusterIPs": ["10.0.0.1", "fd00::1"], "cluster": "eu", "ports": [
                {"name": "http-web", "port": 80, "targetPort": "web", "protocol": "http"},
                {"name": "db", "port": 5432, "targetPort": 5432, "protocol": "tcp"},
            ]},
        });
        assert_eq!(wanted.values().map(AsRef::as_ref).collect::<Vec<&Value>>(), [&object]);
        let (read, findings) = mesh::rules::read(&object);
        assert!(
            read.is_some() && findings.is_empty(),
            "the registry takes it: {findings:?}"
        );
    }

    #[test]
    fn what_the_mesh_does_not_serve_is_left_out() {
        let ports = json!([{"port": 80}]);
        let selector = json!({"app": "pay"});
        let services = vec![
            service("kube-system", "dns", json!({"selector": selector, "ports": ports})),
            service(
                "isthmus-system",
                "isthmus-registry",
                json!({"selector": selector, "ports": ports}),
            ),
            service("shop", "no-selector", json!({"ports": ports})),
            service(
                "shop",
                "elsewhere",
                json!({"type": "ExternalName", "selector": selector, "ports": ports}),
            ),
            service(
                "shop",
                "udp",
                json!({"selector": selector, "ports": [{"port": 53, "protocol": "UDP"}]}),
            ),
            service(
                "shop",
                "headless",
                json!({"selector": selector, "ports": ports, "clusterIP": "None", "clusterIPs": ["None"]}),
            ),
        ];
        let wanted = complete(services, vec![]).wanted(&eu()).unwrap();
        let names: Vec<_> = wanted.keys().map(|name| name.name.as_str()).collect();
        assert_eq!(names, ["headless"]);
        let spec = &wanted.values().next().unwrap()["spec"];
        assert_eq!((&spec["headless"], &spec["accounts"]), (&json!(true), &json!([])));
        assert!(spec.get("clusterIPs").is_none());
    }

    #[test]
    fn only_news_that_matter_are_news() {
        let mut cluster = complete(vec![pay()], vec![pod("pay-1", "pay", "pay")]);
        let before = cluster.wanted(&eu());
        assert!(
            !cluster.pod(Event::Apply(pod("pay-1", "pay", "pay"))),
            "its status changed"
        );
        assert!(!cluster.service(Event::Apply(pay())));
        assert!(!cluster.pod(Event::Apply(pod("pay-2", "pay", "pay"))));
        assert!(!cluster.pod(Event::Delete(pod("pay-1", "pay", "pay"))));
        assert_eq!(cluster.wanted(&eu()), before, "the same account");
        assert!(cluster.pod(Event::Apply(pod("pay-3", "pay", "other"))));
        assert_ne!(cluster.wanted(&eu()), before);
        assert_eq!(cluster.kins.len(), 2);
        assert!(
            cluster.pod(Event::Delete(pod("pay-3", "pay", "other"))),
            "the last of its kin"
        );
        cluster.pod(Event::Apply(pod("pay-3", "pay", "other")));

        // A new list without the Service: it was deleted while nobody watched.
        cluster.service(Event::Init);
        assert!(
            cluster.wanted(&eu()).is_some_and(|wanted| wanted.len() == 1),
            "not before the list is complete"
        );
        assert!(cluster.service(Event::InitDone));
        assert_eq!(cluster.wanted(&eu()), Some(Objects::new()));
    }

    #[test]
    fn a_port_says_what_it_speaks() {
        for (port, expected) in [
            (json!({"port": 1, "name": "http"}), Protocol::Http),
            (json!({"port": 1, "name": "http2-web"}), Protocol::Http2),
            (json!({"port": 1, "name": "grpc-api"}), Protocol::Grpc),
            (json!({"port": 1, "name": "https"}), Protocol::Tcp),
            (json!({"port": 80, "name": "redis"}), Protocol::Tcp),
            (
                json!({"port": 1, "name": "web", "appProtocol": "kubernetes.io/h2c"}),
                Protocol::Http2,
            ),
            (
                json!({"port": 1, "name": "http", "appProtocol": "mongo"}),
                Protocol::Tcp,
            ),
            (json!({"port": 80}), Protocol::Http),
            (json!({"port": 5432}), Protocol::Tcp),
        ] {
            assert_eq!(protocol(&read(port.clone())), expected, "{port}");
        }
    }
}
