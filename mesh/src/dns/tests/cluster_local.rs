//! The per-endpoint and SRV names of `cluster.local`, for services in this region and in others.

use hickory_proto::rr::RecordType::{A, AAAA, SRV};

use super::{
    names::{query_context, resolve_records},
    *,
};
use crate::{dns::QueryContext, model::PodAddresses};

/// A view of the headless `db.shop`, defined by `origins`, with pods given as region, host name and state.
fn build_database_view(origins: &[&str], pods: &[(&str, &str, EndpointState)]) -> View {
    let mut service = build_test_service("db.shop", true, &[("pg", 5432)]);
    service.origins = origins.iter().map(|region| region.parse().unwrap()).collect();
    let endpoints = pods.iter().zip(1..).map(|((region, hostname, state), n)| {
        let mut endpoint = build_test_endpoint("db.shop", &format!("ep-{n}"), region, &format!("10.0.0.{n}"), *state);
        endpoint.hostname = (*hostname).to_owned();
        CatalogResource::from(endpoint)
    });
    build_test_view(endpoints.chain([CatalogResource::Service(service)]).collect())
}

#[test]
fn pod_and_srv_names_resolve_for_a_service_of_another_region() {
    use EndpointState::Ready;
    let view = build_database_view(&["us", "ap"], &[("ap", "db-0", Ready), ("us", "db-0", Ready)]);
    let from = build_locality("eu", "eu-a");
    let resolve = |name: &str, kind| resolve_records(&view, query_context(&from), name, kind);
    for suffix in ["", "svc.", "svc.cluster.local."] {
        assert_eq!(resolve(&format!("DB-0.db.shop.{suffix}"), A), ["10.0.0.2"], "{suffix}");
        assert!(resolve(&format!("db-0.db.shop.{suffix}"), AAAA).is_empty(), "{suffix}");
        assert_eq!(
            resolve(&format!("_pg._tcp.db.shop.{suffix}"), SRV),
            ["2 100 5432 db-0.db.shop.svc.cluster.local."]
        );
        for unknown in [
            "db-9.db.shop",
            "db-0.none.shop",
            "_web._tcp.db.shop",
            "_pg._udp.db.shop",
        ] {
            assert_eq!(resolve(&format!("{unknown}.{suffix}"), A), ["outside"], "{unknown}");
        }
    }
}

#[test]
fn peer_pods_never_replace_those_of_a_local_service() {
    use EndpointState::{Ready, Unhealthy};
    let pods = [
        ("eu", "db-0", Ready),
        ("eu", "db-1", Unhealthy),
        ("us", "db-0", Ready),
        ("us", "db-1", Ready),
    ];
    let view = build_database_view(&["us", "eu"], &pods);
    let (from, addresses) = (
        build_locality("eu", "eu-a"),
        PodAddresses::new("eu-1".parse().unwrap(), 7),
    );
    let context = QueryContext {
        pods: Some(&addresses),
        ..query_context(&from)
    };
    for (name, kind, expected) in [
        ("db", A, "10.0.0.1"),
        ("db-0.db", A, "10.0.0.1"),
        ("db-0.db", AAAA, "outside"),
        ("db-1.db", A, "outside"),
        ("_pg._tcp.db", SRV, "outside"),
    ] {
        let name = format!("{name}.shop.svc.cluster.local.");
        assert_eq!(resolve_records(&view, context, &name, kind), [expected], "{name}");
    }
}
