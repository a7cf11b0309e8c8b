//! Measures the resident memory of a proxy's catalog view.

use std::{env, process::Command};

use prost::Message as _;
use proto::registry::v1 as pb;

use crate::{
    model::{CatalogResource, CatalogUpdate, Endpoint, View},
    subscribe::samples,
};

/// Environment variable that marks the child process which runs the measurement, where no other test allocates memory.
const CHILD_PROCESS_ENV: &str = "ISTHMUS_TEST_ALONE";
const NAMES: usize = 5_000;
const USED: usize = 10;
const ENDPOINTS: usize = 20;
/// Memory limit for the catalog view: an idle proxy already uses about 15 MB of its 25 MB budget.
const BYTES_MAX: usize = 6 << 20;

/// Without the pages of the program itself, which the kernel maps in amounts that depend on its cache.
fn resident_bytes() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let [resident, shared] = [1, 2].map(|at| text.split(' ').nth(at).unwrap().parse::<usize>().unwrap());
    (resident - shared) * 4096
}

fn build_service_name(at: usize) -> String {
    format!("service-{at:04}.namespace-{:02}", at % 50)
}

fn build_test_endpoint(service: usize, at: usize) -> CatalogResource {
    let wire = pb::Endpoint {
        id: format!("ep-{service}-{at}"),
        service: build_service_name(service).split('.').next().unwrap().to_owned(),
        namespace: build_service_name(service).split('.').nth(1).unwrap().to_owned(),
        region: "eu".into(),
        cluster: "eu-1".into(),
        zone: "a".into(),
        address: "10.0.0.1".into(),
        inbound_port: 15006,
        state: pb::EndpointState::Ready.into(),
        weight: 100,
        spiffe_id: "spiffe://eu/ns/shop/sa/pay".into(),
        ports: vec![80],
        ..pb::Endpoint::default()
    };
    Endpoint::try_from(wire).unwrap().into()
}

/// Encoded updates of 1,000 records each, as the registry sends them.
fn encode_updates() -> Vec<Vec<u8>> {
    let names: Vec<String> = (0..NAMES).map(build_service_name).collect();
    let mut messages = Vec::new();
    for chunk in names.chunks(1000) {
        let names: Vec<&str> = chunk.iter().map(String::as_str).collect();
        messages.push(samples::build_test_update(7, 10, messages.is_empty(), &names));
    }
    let endpoints = (0..USED).flat_map(|service| (0..ENDPOINTS).map(move |at| build_test_endpoint(service, at)));
    messages.push(CatalogUpdate {
        upserts: endpoints.collect(),
        ..samples::build_test_update(7, 10, false, &[])
    });
    messages
        .into_iter()
        .map(|update| pb::Update::from(update).encode_to_vec())
        .collect()
}

#[test]
fn on_demand_catalog_view_uses_little_memory() {
    if env::var_os(CHILD_PROCESS_ENV).is_some() {
        measure_view_memory();
    } else {
        let mut child = Command::new(env::current_exe().unwrap());
        let child = child
            .arg("on_demand_catalog_view_uses_little_memory")
            .env(CHILD_PROCESS_ENV, "1");
        let report = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(report.contains("ok. 1 passed"), "{report}");
    }
}

fn measure_view_memory() {
    let messages = encode_updates();
    let before = resident_bytes();
    let mut view = View::default();
    for message in &messages {
        let update = pb::Update::decode(message.as_slice()).unwrap();
        view = view.with_update(CatalogUpdate::try_from(update).unwrap());
    }
    let grown = resident_bytes().saturating_sub(before);
    assert_eq!(view.services().count(), NAMES);
    assert!(grown < BYTES_MAX, "{grown} bytes, {} for each name", grown / NAMES);
}
