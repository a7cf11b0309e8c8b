//! Tests of which endpoints without a sidecar are published, and when.

use std::{sync::Arc, time::Instant};

use mesh::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Timestamp, View},
    runtime::clock,
};
use proto::admin::v1 as pb;
use serde_json::{Value, json};

use super::plan::{DirectEndpointPlanner, RETENTION};
use crate::discovery::{
    DiscoveryChanges, DiscoveryIndex,
    testing::{endpoint_json, pod_json, service_json, slice_json},
};

struct Cluster {
    index: DiscoveryIndex,
    planner: DirectEndpointPlanner,
    /// The services in the catalog.
    services: Vec<CatalogResource>,
    cursor: Cursor,
    now: Instant,
}

impl Cluster {
    /// Service `pay` with the pods `meshed` and `bare`, and no EndpointSlice yet.
    fn new() -> Self {
        let mut index = DiscoveryIndex::synced();
        index.put_service(pay_service());
        index.put_pod(pod_json("meshed", "pay", "10.1.0.1", json!({"app": "pay"})));
        let mut bare = pod_json("bare", "pay", "10.1.0.2", json!({"app": "pay"}));
        bare["spec"]["initContainers"] = json!([]);
        index.put_pod(bare);
        let mut cluster = Self {
            index,
            planner: DirectEndpointPlanner::default(),
            services: Vec::new(),
            cursor: Cursor::default(),
            now: clock::now().into_std(),
        };
        cluster.set_rules(&[]);
        cluster
    }

    fn set_rules(&mut self, rules: &[(&str, &str, Value)]) {
        let object = |(group, kind, spec): &(&str, &str, Value)| {
            let metadata = json!({"name": "pay", "namespace": "shop"});
            let body = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
            CatalogResource::Object(ConfigObject {
                id: ObjectId::new(kind, "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
                body: body.to_string().into(),
                created_at: Timestamp(1),
                generation: 1,
            })
        };
        self.planner
            .set_view(Arc::new(View::default().with_update(CatalogUpdate {
                region: "eu".parse().unwrap(),
                held: self.cursor,
                full: true,
                upserts: rules.iter().map(object).chain(self.services.clone()).collect(),
                removed: Vec::new(),
                committed_at: None,
            })));
    }

    fn set_endpoints(&mut self, endpoints: &[Value]) -> Vec<String> {
        let changes = self.index.put_slice(slice_json("pay-a", "pay", endpoints));
        self.planner.record_changes(changes);
        self.drain()
    }

    /// Describes and confirms each call that is due.
    fn drain(&mut self) -> Vec<String> {
        let mut calls = Vec::new();
        while let Some((name, declared)) = self.planner.next_change(&self.index, self.now) {
            let endpoints = declared.endpoints.iter().map(|it| {
                let tls = it.target.tls.as_ref().map(|tls| format!(" tls {}", tls.server_name));
                let port = it.target.port(80).unwrap();
                format!("{}:{port} {}{}", it.address, it.state, tls.unwrap_or_default())
            });
            calls.push(match declared.ports.is_empty() {
                true => format!("{name} leaves"),
                false => format!("{name} [{}]", endpoints.collect::<Vec<_>>().join(", ")),
            });
            self.planner.confirm(name, declared);
        }
        calls
    }

    fn resync(&mut self, service: &str, has_other_endpoints: bool) -> Vec<String> {
        self.planner.resync(&[pb::DirectService {
            service: service.to_owned(),
            has_other_endpoints,
        }]);
        self.drain()
    }
}

fn pay_service() -> Value {
    let ports = json!([{"name": "http", "port": 80, "targetPort": "web"}]);
    service_json(
        "pay",
        json!({"selector": {"app": "pay"}, "clusterIPs": ["10.96.0.1"], "ports": ports}),
    )
}

fn meshed() -> Value {
    endpoint_json("meshed", "10.1.0.1", true)
}

fn bare(ready: bool) -> Value {
    endpoint_json("bare", "10.1.0.2", ready)
}

const PUBLISHED: [&str; 1] = ["pay.shop [10.1.0.2:8080 ready]"];

#[test]
fn pods_without_a_sidecar_are_published_beside_those_with_one_and_outlast_them() {
    let mut cluster = Cluster::new();
    assert!(cluster.set_endpoints(&[bare(true)]).is_empty(), "left to kube-proxy");
    assert_eq!(cluster.set_endpoints(&[meshed(), bare(true)]), PUBLISHED);
    assert!(cluster.set_endpoints(&[bare(true)]).is_empty(), "the last sidecar goes");
    cluster.now += RETENTION / 2;
    assert_eq!(cluster.resync("pay.shop", false), PUBLISHED);
    cluster.now += RETENTION / 2;
    assert_eq!(cluster.resync("pay.shop", false), ["pay.shop leaves"]);
}

#[test]
fn direct_endpoints_follow_the_conditions_of_the_slice() {
    let mut cluster = Cluster::new();
    let unknown = endpoint_json("not-watched-yet", "10.1.0.3", true);
    assert_eq!(cluster.set_endpoints(&[meshed(), bare(true), unknown]), PUBLISHED);
    assert_eq!(cluster.set_endpoints(&[meshed(), bare(false)]), ["pay.shop []"]);
    let mut terminating = bare(false);
    terminating["conditions"] = json!({"ready": false, "serving": true, "terminating": true});
    let calls = cluster.set_endpoints(&[meshed(), terminating]);
    assert_eq!(calls, ["pay.shop [10.1.0.2:8080 serving]"]);
}

#[test]
fn rule_brings_a_service_into_the_mesh_unless_that_would_cut_it_off() {
    let mut cluster = Cluster::new();
    let rule = ("networking.istio.io", "DestinationRule", json!({"host": "pay"}));
    let strict = json!({"mtls": {"mode": "STRICT"}});
    cluster.set_rules(&[rule.clone(), ("security.istio.io", "PeerAuthentication", strict)]);
    assert!(cluster.set_endpoints(&[bare(true)]).is_empty());
    cluster.set_rules(&[rule]);
    cluster.planner.resync(&[]);
    assert_eq!(cluster.drain(), PUBLISHED);
}

#[test]
fn backend_of_a_gateway_is_published_without_any_sidecar() {
    let mut cluster = Cluster::new();
    assert!(cluster.set_endpoints(&[bare(true)]).is_empty());
    let backends = ["pay.shop".parse().unwrap()].into();
    cluster.planner.set_gateway_backends(&backends);
    assert_eq!(cluster.drain(), PUBLISHED);
}

#[test]
fn strict_mode_returns_a_service_to_kube_proxy_at_once_unless_it_had_a_sidecar() {
    let rule = ("networking.istio.io", "DestinationRule", json!({"host": "pay"}));
    let strict = json!({"mtls": {"mode": "STRICT"}});
    let strict = [rule.clone(), ("security.istio.io", "PeerAuthentication", strict)];

    let mut cluster = Cluster::new();
    cluster.set_rules(&[rule]);
    assert_eq!(cluster.set_endpoints(&[bare(true)]), PUBLISHED);
    cluster.resync("pay.shop", false);
    cluster.set_rules(&strict);
    assert_eq!(cluster.drain(), ["pay.shop leaves"]);

    assert_eq!(cluster.set_endpoints(&[meshed(), bare(true)]), PUBLISHED);
    cluster.resync("pay.shop", false);
    assert!(cluster.set_endpoints(&[bare(true)]).is_empty(), "may be a redeployment");
}

#[test]
fn unchanged_endpoints_are_sent_again_after_a_restore_and_at_a_resync() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.set_endpoints(&[meshed(), bare(true)]), PUBLISHED);
    cluster.set_rules(&[]);
    assert!(cluster.drain().is_empty());
    cluster.cursor.incarnation.0 += 1;
    cluster.set_rules(&[]);
    assert_eq!(cluster.drain(), PUBLISHED);
    assert_eq!(cluster.resync("pay.shop", false), PUBLISHED);
}

#[test]
fn refused_change_withdraws_the_stale_endpoints_until_the_next_resync() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.set_endpoints(&[meshed(), bare(true)]), PUBLISHED);
    let moved = slice_json("pay-a", "pay", &[meshed(), json!({"addresses": ["10.9.0.1"]})]);
    cluster.planner.record_changes(cluster.index.put_slice(moved));
    for expected in [1, 0] {
        let (name, declared) = cluster.planner.next_change(&cluster.index, cluster.now).unwrap();
        assert_eq!(declared.endpoints.len(), expected);
        cluster.planner.withdraw(name);
    }
    assert!(cluster.drain().is_empty(), "a refused withdrawal is not repeated");
    assert_eq!(cluster.resync("pay.shop", false), ["pay.shop [10.9.0.1:8080 ready]"]);
}

#[test]
fn peer_export_does_not_take_over_a_service_that_strict_mode_would_cut_off() {
    let strict = (
        "security.istio.io",
        "PeerAuthentication",
        json!({"mtls": {"mode": "STRICT"}}),
    );
    for (rules, expected) in [(vec![], &PUBLISHED[..]), (vec![strict], &[])] {
        let mut cluster = Cluster::new();
        cluster.services.push(CatalogResource::Service(mesh::model::Service {
            name: "pay.shop".parse().unwrap(),
            ports: Vec::new(),
            virtual_ips: Vec::new(),
            origins: vec!["us".parse().unwrap()],
            created_at: Timestamp(1),
            conflict: String::new(),
            headless: false,
            exported_to: mesh::model::ExportAudience::Nobody,
            peer_ports: Vec::new(),
        }));
        cluster.set_rules(&rules);
        assert_eq!(cluster.set_endpoints(&[bare(true)]), expected);
    }
}

#[test]
fn hand_written_address_uses_the_tls_of_its_service_and_never_falls_back_to_plain_text() {
    let mut cluster = Cluster::new();
    cluster.set_endpoints(&[json!({"addresses": ["10.9.0.1"]})]);
    for (name, expected) in [
        ("db.example.com", "pay.shop [10.9.0.1:8080 ready tls db.example.com]"),
        ("not a name", "pay.shop []"),
    ] {
        let mut service = pay_service();
        service["metadata"]["annotations"] = json!({"isthmus.dev/tls-server-name": name});
        cluster.planner.record_changes(cluster.index.put_service(service));
        assert_eq!(cluster.drain(), [expected]);
    }
}

#[test]
fn new_leader_removes_the_endpoints_of_a_deleted_service_but_only_once_it_knows_the_cluster() {
    let mut cluster = Cluster::new();
    let known = std::mem::take(&mut cluster.index);
    assert!(cluster.resync("gone.shop", true).is_empty());
    cluster.index = known;
    cluster.planner.record_changes(DiscoveryChanges::everything());
    assert_eq!(cluster.drain(), ["gone.shop leaves"]);
}

#[test]
fn pod_whose_old_sidecar_cannot_register_is_called_directly() {
    let mut cluster = Cluster::new();
    let mut old = pod_json("old", "pay", "10.1.0.3", json!({"app": "pay"}));
    old["spec"]["initContainers"][0]["args"] = json!(["proxy", r#"--set=inbound.listen="0.0.0.0:15006""#]);
    cluster.index.put_pod(old);
    let mut new = pod_json("meshed", "pay", "10.1.0.1", json!({"app": "pay"}));
    // Another webhook has removed its liveness probe.
    new["spec"]["initContainers"][0]["startupProbe"] = json!({"periodSeconds": 1});
    new["spec"]["initContainers"][0]["args"] = json!(["proxy", r#"--set=inbound.listen="[::]:15006""#]);
    cluster.index.put_pod(new);
    let listed = [meshed(), endpoint_json("old", "10.1.0.3", true)];
    assert!(cluster.set_endpoints(&listed).is_empty(), "the selector matches it");

    let mut service = pay_service();
    service["spec"]["selector"] = json!({});
    cluster.planner.record_changes(cluster.index.put_service(service));
    assert_eq!(cluster.drain(), ["pay.shop [10.1.0.3:8080 ready]"]);
    assert!(cluster.set_endpoints(&listed[1..]).is_empty(), "it stays published");
}

#[test]
fn dual_stack_pod_in_a_service_of_its_second_family_names_its_first_address() {
    let mut cluster = Cluster::new();
    let mut pod = pod_json("bare", "pay", "fd00::2", json!({"app": "pay"}));
    pod["spec"]["initContainers"] = json!([]);
    pod["status"]["podIPs"] = json!([{"ip": "fd00::2"}, {"ip": "10.1.0.2"}]);
    cluster.index.put_pod(pod);
    let changes = cluster
        .index
        .put_slice(slice_json("pay-a", "pay", &[meshed(), bare(true)]));
    cluster.planner.record_changes(changes);
    let (_, declared) = cluster.planner.next_change(&cluster.index, cluster.now).unwrap();
    let label = declared.endpoints[0].labels.get(mesh::model::FRONTED_ADDRESS_LABEL);
    assert_eq!(label, Some("fd00::2"));
}
