//! Tests of which services a workload serves and registers.

use mesh::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Protocol, Timestamp};
use proto::registry::v1 as pb;
use serde_json::{Value, json};

use super::{
    departures::{REGISTERED_FOR, SERVED_FOR},
    select::Selection,
    *,
};
use crate::config::{Config, LocalService, health_check::HealthCheckKind, live_pod::PodReadiness};

const POD: &str = "region = 'eu'\ncluster = 'eu-1'\nregistry = ['127.0.0.1:1']\ndata_dir = '/tmp/x'\n\
    [workload]\npod = 'db-0'\nnamespace = 'shop'\nservice_account = 'db'\naddress = '10.0.0.5'\n\
    ports = { web = 8080 }\nready = ['http:8081/ready']\n[workload.labels]\napp = 'db'\nrole = 'primary'\n";

/// A view with a ServiceSelector for each name, selector and service account.
fn build_view(selectors: &[(&str, Value, &str)]) -> View {
    build_view_with_ports(selectors, &json!([{"name": "http", "port": 80, "targetPort": "web"}]))
}

fn build_view_with_ports(selectors: &[(&str, Value, &str)], ports: &Value) -> View {
    let build_object = |(name, selector, account): &(&str, Value, &str)| {
        let body = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {"name": name, "namespace": "shop"},
            "spec": {"selector": selector, "accounts": [account], "ports": ports},
        });
        CatalogResource::Object(ConfigObject {
            id: ObjectId::new("ServiceSelector", "shop".parse().unwrap(), name, "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        })
    };
    View::default().with_update(CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: true,
        upserts: selectors.iter().map(build_object).collect(),
        removed: Vec::new(),
        committed_at: None,
    })
}

fn build_membership(service: &str, ready: bool) -> pb::PodMembership {
    pb::PodMembership {
        service: service.to_owned(),
        ready,
        serving: ready,
        ports: [("http".to_owned(), 8080)].into(),
        ..pb::PodMembership::default()
    }
}

fn build_pod(role: &str, memberships: &[pb::PodMembership]) -> ReportedPod {
    ReportedPod {
        open_ports: None,
        labels: Some([("role".to_owned(), role.to_owned())].into()),
        addresses: vec!["10.0.0.5".parse().unwrap()],
        memberships: Some(memberships.to_vec()),
    }
}

/// Selects among the Services `primary` and `replica`, which select by role, `manual`, which selects no pod, and
/// `foreign`, which belongs to another service account.
fn select_for(pod: &ReportedPod) -> Selection {
    let view = build_view(&[
        ("primary", json!({"role": "primary"}), "db"),
        ("replica", json!({"role": "replica"}), "db"),
        ("manual", json!({"never": "matches"}), "db"),
        ("foreign", json!({"role": "foreign"}), "web"),
    ]);
    select_services(&view, &Config::parse(POD).unwrap(), pod)
}

fn list_names(services: &[LocalService]) -> Vec<&str> {
    services.iter().map(|service| service.name.name()).collect()
}

#[test]
fn without_reports_labels_and_probes_decide() {
    let selection = select_for(&ReportedPod::default());
    assert_eq!(list_names(&selection.services), ["primary"]);
    assert_eq!(selection.services[0].app, "10.0.0.5:8080".parse().unwrap());
    let probe = HealthCheckKind::from_http_path("/ready").unwrap();
    let probes = HealthCheckKind::All(vec![(probe, "10.0.0.5:8081".parse().unwrap())]);
    assert_eq!(selection.services[0].health.question, probes);
    assert_eq!(selection.pod, Default::default());

    let select_by_role = |role| {
        select_for(&ReportedPod {
            memberships: None,
            ..build_pod(role, &[])
        })
    };
    assert_eq!(list_names(&select_by_role("replica").services), ["replica"]);
    assert!(select_by_role("foreign").services.is_empty(), "another account's pods");
}

#[test]
fn slices_decide_instead_of_injected_labels_and_probes() {
    let selection = select_for(&build_pod("replica", &[build_membership("replica", false)]));
    assert_eq!(list_names(&selection.services), ["replica"]);
    assert_eq!(selection.pod.readiness, Some(PodReadiness::NotReady));
    assert_eq!(selection.pod.labels.unwrap()["role"], "replica");
    let health = &selection.services[0].health;
    assert_eq!(
        (&health.question, health.reported),
        (&HealthCheckKind::None, Some(false))
    );
}

#[test]
fn pod_in_no_slice_serves_declared_protocols_without_registering() {
    let mut pod = build_pod("primary", &[]);
    pod.addresses.push("fd00::5".parse().unwrap());
    let selection = select_for(&pod);
    assert!(selection.services.is_empty());
    let ports = selection.pod.unregistered.iter();
    let ports: Vec<_> = ports.map(|port| (port.app.to_string(), port.protocol)).collect();
    let expected = ["10.0.0.5:8080", "[fd00::5]:8080"].map(|app| (app.to_owned(), Protocol::Http));
    assert_eq!(ports, expected);
}

#[test]
fn unready_pod_registers_only_where_unready_addresses_are_published() {
    let published = pb::PodMembership {
        serving: false,
        ..build_membership("manual", true)
    };
    let selection = select_for(&build_pod("primary", &[published, build_membership("primary", false)]));
    assert_eq!(list_names(&selection.services), ["manual"]);
    assert_eq!(selection.pod.readiness, Some(PodReadiness::Ready));
    assert_eq!(list_names(&selection.pod.unregistered), ["primary"]);
}

#[test]
fn slices_supply_target_port_and_hostname() {
    let mut membership = build_membership("manual", true);
    (membership.ports, membership.hostname) = ([("http".to_owned(), 9090)].into(), "db-0".to_owned());
    let selection = select_for(&build_pod("none", std::slice::from_ref(&membership)));
    assert_eq!(selection.services[0].app.port(), 9090);
    assert_eq!(selection.pod.hostname, "db-0");
    membership.ports.clear();
    assert!(select_for(&build_pod("none", &[membership])).services.is_empty());
}

#[test]
fn service_is_not_registered_until_it_allows_the_account() {
    let memberships = [build_membership("foreign", true), build_membership("manual", true)];
    let selection = select_for(&build_pod("foreign", &memberships));
    assert_eq!(
        list_names(&selection.services),
        ["manual"],
        "the registry would reject both"
    );
}

#[test]
fn pod_leaves_a_service_in_two_steps_after_joining_the_next() {
    let (mut departures, start) = (Departures::default(), clock::now());
    let mut select_at = |elapsed: Duration, role: &str, ready: bool| {
        let mut selection = select_for(&build_pod(role, &[build_membership(role, ready)]));
        let due = departures.delay(&mut selection, start + elapsed);
        let names = [&selection.services, &selection.pod.unregistered].map(|all| list_names(all).join(","));
        (names.join("|"), due.map(|due| due - start))
    };
    let expect = |names: &str, due| (names.to_owned(), due);
    let zero = Duration::ZERO;
    assert_eq!(select_at(zero, "primary", true), expect("primary|", None));
    assert_eq!(
        select_at(zero, "replica", true),
        expect("replica,primary|", Some(REGISTERED_FOR))
    );
    assert_eq!(
        select_at(REGISTERED_FOR, "replica", true),
        expect("replica|primary", Some(SERVED_FOR))
    );
    assert_eq!(select_at(SERVED_FOR, "replica", true), expect("replica|", None));
    // A pod that was not ready must not become ready in the Service that it leaves.
    assert_eq!(select_at(SERVED_FOR, "replica", false), expect("replica|", None));
    assert_eq!(
        select_at(SERVED_FOR, "primary", true),
        expect("primary|replica", Some(SERVED_FOR * 2))
    );
}

/// What a pod registers before the registry has reported on it.
fn register_pod(view: &View, mut config: Config) -> pb::Workload {
    let selection = select_services(view, &config, &ReportedPod::default());
    (config.selected, config.live_pod) = (selection.services, selection.pod);
    let holder = crate::agent::register::build_registration(&config, "10.0.0.5:15006".parse().unwrap());
    let mesh::subscribe::LeaseHolder::Workload(workload) = holder else {
        panic!("not a workload")
    };
    workload
}

#[test]
fn pod_with_too_many_labels_registers_those_that_routing_needs() {
    let mut config = Config::parse(POD).unwrap();
    let needed = ["version", "zebra", mesh::model::NODE_LABEL];
    let keys = (0..100)
        .map(|at| format!("a{at}"))
        .chain(["0".repeat(300)])
        .chain(needed.map(str::to_owned));
    config.workload.labels.extend(keys.map(|key| (key, "x".to_owned())));
    let labels = register_pod(&build_view(&[("db", json!({"zebra": "x"}), "db")]), config).labels;
    assert_eq!(labels.len(), 64);
    assert!(needed.iter().all(|key| labels.contains_key(*key)), "{labels:?}");
    assert!(labels.keys().all(|key| key.len() <= 256));
}

#[test]
fn service_with_many_ports_and_long_port_names_is_registered() {
    let ports = (1..=300).map(|port| json!({"name": format!("tcp-passive-transfer-{port}"), "port": port}));
    let view = build_view_with_ports(&[("db", json!({"app": "db"}), "db")], &ports.collect());
    let ports = register_pod(&view, Config::parse(POD).unwrap())
        .services
        .remove(0)
        .ports;
    assert_eq!(ports.len(), 256);
    assert!(ports.into_iter().all(|port| mesh::model::Port::try_from(port).is_ok()));
}

#[test]
fn only_a_pod_behind_the_shared_proxy_has_a_fronted_address() {
    let mut config = Config::parse(POD).unwrap();
    for address in [None, Some("10.0.0.9")] {
        config.application = address.map(|it| it.parse().unwrap());
        let mut labels = ReportedPod::default().workload_labels(&config);
        assert_eq!(labels.remove(mesh::model::FRONTED_ADDRESS_LABEL).as_deref(), address);
    }
}
