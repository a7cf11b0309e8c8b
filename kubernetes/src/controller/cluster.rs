//! Derives the registry's desired ServiceSelector objects from the discovery index. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::model::TopologyHints;
use mesh::{
    identity::system,
    model::{ClusterId, ServiceAccount, ServiceName},
    rules::{
        AFFINITY_SECONDS_ANNOTATION, API_VERSION, ENDPOINT_TLS_ANNOTATION, INTERNAL_TRAFFIC_POLICY_ANNOTATION,
        NO_BACKENDS_ANNOTATION, NO_SELECTOR, SESSION_AFFINITY_ANNOTATION, ServiceSelectorSpec, TargetPort,
        personal_data,
    },
};
use serde_json::{Value, json};

use super::objects::{MANAGED_BY, RegistryObjectKey, RegistryObjects};
use crate::discovery::{DiscoveryChanges, DiscoveryIndex, ObjectName, ServiceInfo, ServicePortInfo, WatchedKind};

/// The kind of registry object generated for each Service.
pub(super) const SELECTOR: &str = "ServiceSelector";
/// Infrastructure namespaces, whose Services have no proxies.
const EXCLUDED_NAMESPACES: [&str; 2] = [system::NAMESPACE, "kube-system"];
/// The namespace and name of the API server's Service.
const API_SERVER: (&str, &str) = ("default", "kubernetes");
/// How long a Service without pods keeps the accounts of its last ones, so that a new primary can register without
/// waiting for the controller.
const ACCOUNT_RETENTION: Duration = Duration::from_secs(600);

/// The ServiceSelectors of one cluster's Services.
#[derive(Debug, Default)]
pub(super) struct ServiceSelectors {
    /// `None` until the index is complete, since missing objects would look deleted.
    objects: Option<RegistryObjects>,
    /// The Services that have lost all their pods, and when they lose those pods' accounts.
    retained_until: BTreeMap<ObjectName, Duration>,
}

impl ServiceSelectors {
    pub(super) fn objects(&self) -> Option<&RegistryObjects> {
        self.objects.as_ref()
    }

    /// When [`Self::update`] is due even without a change.
    pub(super) fn next_expiry(&self) -> Option<Duration> {
        self.retained_until.values().min().copied()
    }

    /// Regenerates the objects of the changed Services. `now` counts from any fixed start. Returns whether any object
    /// differs.
    pub(super) fn update(
        &mut self,
        index: &DiscoveryIndex,
        changes: &DiscoveryChanges,
        cluster: &ClusterId,
        now: Duration,
    ) -> bool {
        let slices = index.status(WatchedKind::EndpointSlices);
        let is_listed = |kind| index.status(kind).is_synced();
        // Only Services without a selector need EndpointSlices, so a missing permission must not hold up the others.
        let has_slices = slices.is_synced() || slices.is_forbidden;
        if !is_listed(WatchedKind::Pods) || !is_listed(WatchedKind::Services) || !has_slices {
            return false;
        }
        let mut is_new = self.objects.is_none();
        let objects = self.objects.get_or_insert_default();
        let mut names = changes.services.clone();
        let expired = self.retained_until.iter().filter(|(_, until)| **until <= now);
        names.extend(expired.map(|(name, _)| name.clone()));
        if is_new || changes.is_everything {
            names.extend(index.services().map(|service| service.name.clone()));
            names.extend(objects.keys().map(|key| ObjectName::new(&key.namespace, &key.name)));
        }
        for name in names {
            let key = RegistryObjectKey::new(SELECTOR, &name.namespace, &name.name);
            let until = self.retained_until.remove(&name).unwrap_or(now + ACCOUNT_RETENTION);
            let last = objects
                .get(&key)
                .map(Arc::as_ref)
                .map(ServiceSelectorSpec::read_accounts);
            let last = last.filter(|accounts| now < until && !accounts.is_empty());
            let object = index.service(&name).and_then(|service| {
                let accounts = list_accounts(index, service);
                let retained = last.filter(|_| accounts.is_empty());
                if retained.is_some() {
                    self.retained_until.insert(name.clone(), until);
                }
                let accounts = retained.as_ref().map_or(accounts, |last| last.iter().collect());
                build_selector_object(index, service, cluster, accounts, retained.is_some())
            });
            if objects.get(&key).map(Arc::as_ref) != object.as_ref() {
                is_new = true;
                match object {
                    Some(object) => objects.insert(key, Arc::new(object)),
                    None => objects.remove(&key),
                };
            }
        }
        is_new
    }
}

/// A selected pod's account is allowed before any slice lists the pod, so that it registers as soon as one does.
fn list_accounts<'a>(index: &'a DiscoveryIndex, service: &'a ServiceInfo) -> BTreeSet<&'a ServiceAccount> {
    let listed = index
        .endpoints(&service.name)
        .into_iter()
        .filter_map(|endpoint| endpoint.pod);
    let listed = listed.filter(|pod| pod.name.namespace == service.name.namespace);
    let accounts = index.selected_accounts(service).chain(listed.map(|pod| &pod.account));
    accounts.collect()
}

/// Returns `None` for a Service that is outside the mesh, has no TCP port, or has no selector, endpoint, account or standby.
fn build_selector_object(
    index: &DiscoveryIndex,
    service: &ServiceInfo,
    cluster: &ClusterId,
    accounts: BTreeSet<&ServiceAccount>,
    are_retained: bool,
) -> Option<Value> {
    let (namespace, name) = (&*service.name.namespace, &*service.name.name);
    if service.ports.is_empty() || to_mesh_service(&service.name).is_none() {
        return None;
    }
    let (selector, is_vacant) = match service.selector.is_empty() {
        true => (
            json!({NO_SELECTOR.0: NO_SELECTOR.1}),
            index.endpoints(&service.name).is_empty(),
        ),
        false => (json!(service.selector), are_retained),
    };
    let is_single_active = index.is_single_active(&service.name);
    if is_vacant && !are_retained && !is_single_active {
        return None;
    }
    let (accounts, long): (Vec<&ServiceAccount>, Vec<_>) = accounts.into_iter().partition(|account| account.is_label());
    let ports: Vec<_> = service.ports.iter().map(port_to_json).collect();
    let mut object = json!({
        "apiVersion": API_VERSION,
        "kind": SELECTOR,
        "metadata": {"name": name, "namespace": namespace, "labels": {MANAGED_BY.0: MANAGED_BY.1}},
        "spec": {"selector": selector, "accounts": accounts, "ports": ports},
    });
    if !long.is_empty() {
        let names: Vec<_> = long.into_iter().map(ServiceAccount::as_str).collect();
        object["metadata"]["annotations"][ServiceSelectorSpec::ACCOUNTS_ANNOTATION] = names.join(",").into();
    }
    if service.is_headless {
        object["spec"]["headless"] = true.into();
    } else if !service.cluster_ips.is_empty() {
        object["spec"]["clusterIPs"] = json!(service.cluster_ips);
        object["spec"]["cluster"] = cluster.as_str().into();
    }
    if let Some(seconds) = service.client_ip_affinity_seconds {
        object["metadata"]["annotations"][AFFINITY_SECONDS_ANNOTATION] = seconds.to_string().into();
        object["metadata"]["annotations"][SESSION_AFFINITY_ANNOTATION] = "ClientIP".into();
    }
    if service.direct_tls != Ok(None) {
        object["metadata"]["annotations"][ENDPOINT_TLS_ANNOTATION] = "true".into();
    }
    if is_vacant {
        object["metadata"]["annotations"][NO_BACKENDS_ANNOTATION] = "true".into();
    }
    if is_single_active {
        object["metadata"]["annotations"][ServiceSelectorSpec::SINGLE_ACTIVE_ANNOTATION] = "true".into();
    }
    if service.is_node_local {
        object["metadata"]["annotations"][INTERNAL_TRAFFIC_POLICY_ANNOTATION] = "Local".into();
    }
    if let Some(hints) = index.topology_hints(service) {
        object["metadata"]["annotations"][TopologyHints::ANNOTATION] = json!(hints).to_string().into();
    }
    if service.has_personal_data {
        object["metadata"]["labels"][personal_data::KEY] = "true".into();
    }
    Some(object)
}

fn port_to_json(port: &ServicePortInfo) -> Value {
    let target = match &port.target {
        TargetPort::Number(number) => Value::from(*number),
        TargetPort::Named(name) => Value::from(&**name),
    };
    let mut object = json!({"port": port.number, "targetPort": target, "protocol": port.protocol.as_str()});
    if !port.name.is_empty() {
        object["name"] = Value::from(&*port.name);
    }
    object
}

/// `None` for a Service that is never in the mesh.
pub(super) fn to_mesh_service(name: &ObjectName) -> Option<ServiceName> {
    let is_excluded = EXCLUDED_NAMESPACES.contains(&&*name.namespace) || (&*name.namespace, &*name.name) == API_SERVER;
    name.to_service().filter(|_| !is_excluded)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use mesh::runtime::clock;

    use super::*;
    use crate::discovery::testing::{WatchedPod, endpoint_json, pod_json, service_json, slice_json};

    fn update(selectors: &mut ServiceSelectors, index: &DiscoveryIndex, changes: &DiscoveryChanges) -> bool {
        selectors.update(index, changes, &"eu".parse().unwrap(), Duration::ZERO)
    }

    /// Generates all objects, and checks that the registry would accept them.
    fn generate_objects(index: &DiscoveryIndex) -> Vec<Value> {
        let mut selectors = ServiceSelectors::default();
        update(&mut selectors, index, &DiscoveryChanges::default());
        let objects = selectors.objects().unwrap().values();
        let objects: Vec<_> = objects.map(|object| Value::clone(object)).collect();
        for object in &objects {
            let (read, findings) = mesh::rules::parse_object(object);
            assert!(read.is_some() && findings.is_empty(), "{findings:?}");
        }
        objects
    }

    fn build_pay_service() -> Value {
        service_json(
            "pay",
            json!({"selector": {"app": "pay"}, "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"], "ports": [
                {"name": "http-web", "port": 80, "targetPort": "web", "protocol": "TCP"},
                {"name": "db", "port": 5432, "targetPort": 5432},
                {"name": "dns", "port": 53, "protocol": "UDP"},
            ]}),
        )
    }

    fn build_pod(name: &str, app: &str, account: &str) -> Value {
        pod_json(name, account, "10.1.0.1", json!({"app": app, "pod": "x"}))
    }

    #[test]
    fn selector_object_has_service_ports_and_pod_accounts() {
        let mut index = DiscoveryIndex::synced();
        index.put_service(build_pay_service());
        index.put_pod(build_pod("pay-2", "pay", "pay"));
        index.put_pod(build_pod("pay-1", "pay", "batch"));
        index.put_pod(build_pod("web-1", "web", "web"));
        let object = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
            "metadata": {"name": "pay", "namespace": "shop", "labels": {"isthmus.dev/managed-by": "controller"}},
            "spec": {"selector": {"app": "pay"}, "accounts": ["batch", "pay"], "clusterIPs": ["10.0.0.1", "fd00::1"], "cluster": "eu", "ports": [
                {"name": "http-web", "port": 80, "targetPort": "web", "protocol": "http"},
                {"name": "db", "port": 5432, "targetPort": 5432, "protocol": "tcp"},
            ]},
        });
        assert_eq!(generate_objects(&index), [object]);
    }

    #[test]
    fn non_mesh_services_are_skipped() {
        let (ports, selector) = (json!([{"port": 80}]), json!({"app": "pay"}));
        let mut index = DiscoveryIndex::synced();
        for (namespace, name, spec) in [
            ("kube-system", "dns", json!({"selector": selector, "ports": ports})),
            (
                "isthmus-system",
                "registry",
                json!({"selector": selector, "ports": ports}),
            ),
            ("shop", "no-selector", json!({"ports": ports})),
            (
                "shop",
                "elsewhere",
                json!({"type": "ExternalName", "selector": selector, "ports": ports}),
            ),
            (
                "shop",
                "udp",
                json!({"selector": selector, "ports": [{"port": 53, "protocol": "UDP"}]}),
            ),
            (
                "shop",
                "headless",
                json!({"selector": selector, "ports": ports, "clusterIP": "None", "clusterIPs": ["None"]}),
            ),
        ] {
            index.put_service(json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec}));
        }
        let objects = generate_objects(&index);
        let names: Vec<_> = objects.iter().map(|object| &object["metadata"]["name"]).collect();
        assert_eq!(names, [&json!("headless")]);
        let spec = &objects[0]["spec"];
        assert_eq!((&spec["headless"], &spec["accounts"]), (&json!(true), &json!([])));
        assert!(spec.get("clusterIPs").is_none());
    }

    #[test]
    fn long_accounts_are_listed_where_older_proxies_do_not_read() {
        let mut index = DiscoveryIndex::synced();
        index.put_service(build_pay_service());
        let accounts = ["pay", "pay.v2", "pay.v3"];
        for account in accounts {
            index.put_pod(build_pod(account, "pay", account));
        }
        let objects = generate_objects(&index);
        assert_eq!(objects[0]["spec"]["accounts"], json!(["pay"]));
        let Some((_, mesh::rules::Spec::Selector(spec))) = mesh::rules::parse_object(&objects[0]).0 else {
            panic!("{objects:?} has no valid ServiceSelector")
        };
        assert_eq!(json!(spec.accounts), json!(accounts));
        assert_eq!(ServiceSelectorSpec::read_accounts(&objects[0]), spec.accounts);
    }

    #[test]
    fn service_without_selector_allows_the_accounts_of_its_listed_pods() {
        let mut index = DiscoveryIndex::synced();
        index.put_service(service_json("db", json!({"ports": [{"name": "http", "port": 80}]})));
        index.put_pod(pod_json("db-0", "patroni", "10.1.0.1", json!({})));
        index.put_pod(pod_json("web-1", "web", "10.1.0.2", json!({})));
        index.put_slice(slice_json("db-a", "db", &[endpoint_json("db-0", "10.1.0.1", true)]));
        assert_eq!(generate_objects(&index)[0]["spec"]["accounts"], json!(["patroni"]));
    }

    #[test]
    fn personal_data_tag_is_read_from_a_label_or_an_annotation() {
        for (place, value) in [("labels", "true"), ("annotations", "true"), ("labels", "false")] {
            let mut service = build_pay_service();
            service["metadata"][place][personal_data::KEY] = value.into();
            let mut index = DiscoveryIndex::synced();
            index.put_service(service);
            let (_, spec) = mesh::rules::parse_object(&generate_objects(&index)[0]).0.unwrap();
            let is_tagged = matches!(spec, mesh::rules::Spec::Selector(it) if it.has_personal_data);
            assert_eq!(is_tagged, value == "true", "{place}");
        }
    }

    #[test]
    fn standby_marks_its_service_as_single_active_unless_the_primary_has_no_sidecar() {
        for selector in [json!({"role": "primary"}), json!({})] {
            let (mut index, mut selectors) = (DiscoveryIndex::synced(), ServiceSelectors::default());
            let mut is_marked = |index: &DiscoveryIndex, changes: &DiscoveryChanges| {
                update(&mut selectors, index, changes);
                let mut objects = selectors.objects().unwrap().values();
                objects.any(|it| it["metadata"]["annotations"][ServiceSelectorSpec::SINGLE_ACTIVE_ANNOTATION] == "true")
            };
            let spec = json!({"selector": selector, "ports": [{"name": "http", "port": 80}]});
            let changes = index.put_service(service_json("db", spec));
            assert!(!is_marked(&index, &changes));
            for (names, expected) in [("queue.db", true), ("queue", false), ("db", true)] {
                let labels = json!({"isthmus.dev/single-active": names});
                let changes = index.put_pod(pod_json("db-0", "db", "10.1.0.1", labels));
                assert_eq!(is_marked(&index, &changes), expected, "{names}");
            }
            let mut primary = pod_json("db-1", "db", "10.1.0.2", json!({"role": "primary"}));
            index.put_pod(primary.clone());
            let changes = index.put_slice(slice_json("db-a", "db", &[endpoint_json("db-1", "10.1.0.2", true)]));
            assert!(is_marked(&index, &changes));
            primary["spec"]["initContainers"] = json!([]);
            let changes = index.put_pod(primary);
            assert!(!is_marked(&index, &changes));
        }
    }

    #[test]
    fn hints_become_an_annotation() {
        let mut index = DiscoveryIndex::synced();
        index.put_service(build_pay_service());
        let endpoint = json!({"addresses": ["10.1.0.1"], "zone": "x", "hints": {"forZones": [{"name": "x"}]}});
        index.put_slice(slice_json("pay-a", "pay", &[endpoint]));
        let (_, spec) = mesh::rules::parse_object(&generate_objects(&index)[0]).0.unwrap();
        assert!(matches!(spec, mesh::rules::Spec::Selector(it) if it.topology_hints.is_some()));
    }

    #[test]
    fn affinity_and_traffic_policy_become_annotations() {
        let mut service = build_pay_service();
        service["spec"]["sessionAffinity"] = "ClientIP".into();
        service["spec"]["internalTrafficPolicy"] = "Local".into();
        let mut index = DiscoveryIndex::synced();
        index.put_service(service);
        let Some((_, mesh::rules::Spec::Selector(spec))) = mesh::rules::parse_object(&generate_objects(&index)[0]).0
        else {
            panic!("no selector")
        };
        assert!(spec.has_session_affinity && spec.is_node_local);
        assert_eq!(spec.affinity_timeout, Some(Duration::from_secs(10_800)));
    }

    #[test]
    fn objects_change_only_with_the_first_or_last_pod_of_an_account() {
        let (mut index, mut selectors) = (DiscoveryIndex::synced(), ServiceSelectors::default());
        let changes = index.put_service(build_pay_service());
        assert!(update(&mut selectors, &index, &changes));
        for (is_deleted, name, account, expected) in [
            (false, "pay-1", "pay", true),
            (false, "pay-2", "pay", false),
            (true, "pay-1", "pay", false),
            (false, "pay-3", "other", true),
            (true, "pay-3", "other", true),
        ] {
            let changes = match is_deleted {
                true => index.delete_pod(build_pod(name, "pay", account)),
                false => index.put_pod(build_pod(name, "pay", account)),
            };
            assert_eq!(update(&mut selectors, &index, &changes), expected, "{name}");
        }
        // A list without the Service, which was deleted while the watch was down.
        let changes = index.replace_all::<Service>(Vec::new(), clock::now());
        assert!(update(&mut selectors, &index, &changes));
        assert_eq!(selectors.objects(), Some(&RegistryObjects::new()));
    }

    #[test]
    fn objects_wait_for_all_lists_but_a_forbidden_one_of_slices() {
        let (mut index, mut selectors) = (DiscoveryIndex::default(), ServiceSelectors::default());
        let changes = index.replace_all::<Service>(Vec::new(), clock::now());
        assert!(!update(&mut selectors, &index, &changes));
        let changes = index.replace_all::<WatchedPod>(Vec::new(), clock::now());
        assert!(!update(&mut selectors, &index, &changes));
        assert_eq!(selectors.objects(), None);
        let changes = index.set_forbidden(WatchedKind::EndpointSlices);
        assert!(update(&mut selectors, &index, &changes));
    }

    #[test]
    fn service_keeps_the_accounts_of_its_last_pods_for_a_while() {
        for selector in [json!({"role": "primary"}), json!({})] {
            let (mut index, mut selectors) = (DiscoveryIndex::synced(), ServiceSelectors::default());
            let spec = json!({"selector": selector, "ports": [{"name": "http", "port": 80}]});
            index.put_service(service_json("db", spec));
            let cluster = "eu".parse().unwrap();
            // Makes the only pod the primary with this account, or a replica. Describes the ServiceSelector.
            let mut step = |elapsed, account: Option<&str>| {
                let labels = json!({"role": account.map_or("replica", |_| "primary")});
                let mut changes = index.put_pod(pod_json("db-0", account.unwrap_or("db"), "10.1.0.1", labels));
                let listed = Vec::from_iter(account.map(|_| endpoint_json("db-0", "10.1.0.1", true)));
                changes.merge(&index.put_slice(slice_json("db-a", "db", &listed)));
                selectors.update(&index, &changes, &cluster, elapsed);
                let object = selectors.objects().unwrap().values().next();
                let (accounts, has_backends) = match object.and_then(|object| mesh::rules::parse_object(object).0) {
                    Some((_, mesh::rules::Spec::Selector(spec))) => (spec.accounts.clone(), spec.has_backends()),
                    _ => (Vec::new(), false),
                };
                let accounts: Vec<_> = accounts.iter().map(ToString::to_string).collect();
                let expiry = selectors.next_expiry().map(|at| at.as_secs());
                format!("[{}] {has_backends} {expiry:?}", accounts.join(","))
            };
            let seconds = Duration::from_secs;
            assert_eq!(step(seconds(0), Some("db")), "[db] true None");
            assert_eq!(step(seconds(1), None), "[db] false Some(601)");
            assert_eq!(step(seconds(2), Some("other")), "[other] true None");
            assert_eq!(step(seconds(3), None), "[other] false Some(603)");
            assert_eq!(step(seconds(602), None), "[other] false Some(603)");
            assert_eq!(step(seconds(603), None), "[] false None");
        }
    }
}
