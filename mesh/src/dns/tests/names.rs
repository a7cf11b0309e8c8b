use hickory_proto::rr::{Name, RecordType};

use super::*;
use crate::dns::{
    QueryContext, resolve_for_display,
    zone::{self, DnsZoneLookup},
};

pub(super) fn query_context(from: &Locality) -> QueryContext<'_> {
    QueryContext {
        from,
        now: Timestamp(0),
        shuffle: 0,
        ttl: 5,
        pods: None,
        search: None,
    }
}

/// Resolves `name`. Returns the record data, or a marker such as `NXDOMAIN` or `outside`.
pub(super) fn resolve_records(view: &View, context: QueryContext<'_>, name: &str, kind: RecordType) -> Vec<String> {
    match zone::find_records(view, context, &Name::from_ascii(name).unwrap(), kind) {
        DnsZoneLookup::Outside => vec!["outside".to_owned()],
        DnsZoneLookup::NxDomain(_) => vec!["NXDOMAIN".to_owned()],
        DnsZoneLookup::EndpointsNotLoaded(service) => vec![format!("unheld {service}")],
        DnsZoneLookup::Records { answers, .. } => answers.iter().map(|record| record.data.to_string()).collect(),
    }
}

fn resolve_from_eu(name: &str, kind: RecordType) -> Vec<String> {
    resolve_records(&sample_view(), query_context(&build_locality("eu", "eu-a")), name, kind)
}

const NODATA: [&str; 0] = [];
const NXDOMAIN: [&str; 1] = ["NXDOMAIN"];
use RecordType::{A, AAAA, ANY, CNAME, MX, NS, SOA, SRV, TXT};

#[test]
fn service_resolves_to_virtual_ip_even_without_endpoints() {
    for (service, name) in [
        ("pay.shop", "pay.shop.svc.clusterset.local."),
        ("pay.shop", "PAY.Shop.SVC.ClusterSet.LOCAL."),
        ("idle.shop", "idle.shop.svc.clusterset.local."),
    ] {
        let [v4, v6] = derive_virtual_ips(service);
        assert_eq!(resolve_from_eu(name, A), [v4.to_string()], "{name}");
        assert_eq!(resolve_from_eu(name, AAAA), [v6.to_string()], "{name}");
    }
}

#[test]
fn other_record_types_return_nodata() {
    for kind in [TXT, CNAME, MX, NS, SOA, ANY] {
        assert_eq!(
            resolve_from_eu("pay.shop.svc.clusterset.local.", kind),
            NODATA,
            "{kind}"
        );
    }
}

#[test]
fn dns_version_record_returns_spec_version() {
    assert_eq!(resolve_from_eu("dns-version.clusterset.local.", TXT), ["1.0.0"]);
    assert_eq!(resolve_from_eu("dns-version.clusterset.local.", A), NODATA);
    let found = zone::find_records(
        &sample_view(),
        query_context(&build_locality("eu", "a")),
        &Name::from_ascii("dns-version.clusterset.local.").unwrap(),
        TXT,
    );
    let DnsZoneLookup::Records { answers, .. } = found else {
        panic!("{found:?}")
    };
    assert_eq!(answers[0].ttl, 28_800);
}

#[test]
fn a_headless_service_answers_with_its_ready_endpoints_nearest_first() {
    assert_eq!(
        resolve_from_eu("db.shop.svc.clusterset.local.", A),
        ["10.0.0.1", "10.0.0.2", "10.1.0.3"]
    );
    assert_eq!(resolve_from_eu("db.shop.svc.clusterset.local.", AAAA), ["fd00::1"]);
    let from_us = build_locality("us", "us-a");
    let answers = resolve_records(
        &sample_view(),
        query_context(&from_us),
        "db.shop.svc.clusterset.local.",
        A,
    );
    assert_eq!(answers[0], "10.1.0.3");
}

#[test]
fn captured_client_resolves_remote_pods_to_virtual_ips() {
    let from = build_locality("eu", "eu-a");
    let [own, other] = [1, 2].map(|key| crate::model::PodAddresses::new("eu-1".parse().unwrap(), key));
    let captured = QueryContext {
        pods: Some(&own),
        ..query_context(&from)
    };
    let name = "db.shop.svc.clusterset.local.";
    let (plain, mapped) = (
        resolve_records(&sample_view(), query_context(&from), name, A),
        resolve_records(&sample_view(), captured, name, A),
    );
    assert_eq!(plain.len(), mapped.len());
    for (real, mapped) in plain.iter().zip(&mapped) {
        assert_eq!(real == mapped, real.starts_with("10.0."), "{real} is {mapped}");
        assert!(real == mapped || mapped.starts_with("253."), "{real} is {mapped}");
    }
    assert_ne!(plain, mapped);
    let other = QueryContext {
        pods: Some(&other),
        ..query_context(&from)
    };
    assert_ne!(
        mapped,
        resolve_records(&sample_view(), other, name, A),
        "virtual addresses must differ between proxies"
    );
}

#[test]
fn equally_near_endpoints_are_rotated() {
    let endpoints = (1..=4).map(|n| {
        CatalogResource::from(build_test_endpoint(
            "db.shop",
            &format!("db-{n}"),
            "eu",
            &format!("10.0.0.{n}"),
            EndpointState::Ready,
        ))
    });
    let services = [CatalogResource::Service(build_test_service("db.shop", true, &[]))];
    let view = build_test_view(services.into_iter().chain(endpoints).collect());
    let from = build_locality("eu", "eu-a");
    let first = |shuffle| {
        let context = QueryContext {
            shuffle,
            ..query_context(&from)
        };
        resolve_records(&view, context, "db.shop.svc.clusterset.local.", A).remove(0)
    };
    let mut firsts: Vec<_> = (0..4).map(first).collect();
    firsts.sort();
    assert_eq!(firsts, ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"]);
}

#[test]
fn a_large_headless_service_answers_with_all_endpoints_in_both_families() {
    let pair = |n: u32| {
        let (v4, v6) = (format!("10.0.0.{n}"), format!("fd00::{n:x}"));
        [
            build_test_endpoint("db.shop", &format!("v4-{n}"), "eu", &v4, EndpointState::Ready),
            build_test_endpoint("db.shop", &format!("v6-{n}"), "eu", &v6, EndpointState::Ready),
        ]
    };
    let endpoints = (1..=40).flat_map(pair).map(CatalogResource::from);
    let services = [CatalogResource::Service(build_test_service("db.shop", true, &[]))];
    let view = build_test_view(services.into_iter().chain(endpoints).collect());
    let from = build_locality("eu", "eu-a");
    let name = "db.shop.svc.clusterset.local.";
    let (v4, v6) = (
        resolve_records(&view, query_context(&from), name, A),
        resolve_records(&view, query_context(&from), name, AAAA),
    );
    assert_eq!((v4.len(), v6.len()), (40, 40));
}

#[test]
fn headless_service_without_ready_endpoints_is_nxdomain() {
    for kind in [A, AAAA, SRV, TXT] {
        assert_eq!(
            resolve_from_eu("down.shop.svc.clusterset.local.", kind),
            NXDOMAIN,
            "{kind}"
        );
    }
    assert_eq!(
        resolve_from_eu("_http._tcp.down.shop.svc.clusterset.local.", SRV),
        NXDOMAIN
    );
}

#[test]
fn missing_address_family_returns_nodata_not_nxdomain() {
    let only_v4 = build_test_view(vec![
        CatalogResource::Service(build_test_service("db.shop", true, &[])),
        CatalogResource::from(build_test_endpoint(
            "db.shop",
            "db-1",
            "eu",
            "10.0.0.1",
            EndpointState::Ready,
        )),
    ]);
    let from = build_locality("eu", "eu-a");
    let name = "db.shop.svc.clusterset.local.";
    assert_eq!(resolve_records(&only_v4, query_context(&from), name, AAAA), NODATA);
    assert_eq!(resolve_records(&only_v4, query_context(&from), name, A), ["10.0.0.1"]);
}

#[test]
fn single_endpoints_of_headless_services_have_names() {
    for (name, kind, expected) in [
        ("web-0.eu-1.db.shop.svc.clusterset.local.", A, &["10.0.0.1"][..]),
        ("WEB-0.EU-1.db.shop.svc.clusterset.local.", AAAA, &["fd00::1"]),
        ("10-0-0-2.eu-1.db.shop.svc.clusterset.local.", A, &["10.0.0.2"]),
        ("10-1-0-3.us-1.db.shop.svc.clusterset.local.", A, &["10.1.0.3"]),
        ("10-1-0-3.us-1.db.shop.svc.clusterset.local.", AAAA, &[]),
        // These endpoint names do not exist: wrong cluster, endpoint not ready, service not headless, and a subdomain
        // of an endpoint.
        ("10-1-0-3.eu-1.db.shop.svc.clusterset.local.", A, &NXDOMAIN),
        ("10-1-0-4.us-1.db.shop.svc.clusterset.local.", A, &NXDOMAIN),
        ("10-0-0-6.eu-1.pay.shop.svc.clusterset.local.", A, &NXDOMAIN),
        ("x.web-0.eu-1.db.shop.svc.clusterset.local.", A, &NXDOMAIN),
        // A two-label cluster ID is valid syntax, but matches no cluster in this view.
        ("web-0.eu-1.registry.db.shop.svc.clusterset.local.", A, &NXDOMAIN),
    ] {
        assert_eq!(resolve_from_eu(name, kind), expected, "{name}");
    }
}

#[test]
fn the_reserved_cluster_name_never_has_records() {
    for kind in [A, AAAA, SRV, TXT] {
        assert_eq!(resolve_from_eu("eu-1.pay.shop.svc.clusterset.local.", kind), NXDOMAIN);
        assert_eq!(resolve_from_eu("mars-1.db.shop.svc.clusterset.local.", kind), NXDOMAIN);
        // NODATA, because NXDOMAIN would also deny the endpoint names below it.
        assert_eq!(resolve_from_eu("eu-1.db.shop.svc.clusterset.local.", kind), NODATA);
    }
}

#[test]
fn ports_have_srv_records_in_the_order_of_rfc_2782() {
    let pay = "pay.shop.svc.clusterset.local.";
    for (name, expected) in [
        (format!("_http._tcp.{pay}"), vec![format!("0 100 80 {pay}")]),
        (format!("_HTTP._TCP.{pay}"), vec![format!("0 100 80 {pay}")]),
        (format!("_admin._tcp.{pay}"), vec![format!("0 100 9000 {pay}")]),
        (format!("_http._udp.{pay}"), vec!["NXDOMAIN".to_owned()]),
        (format!("_none._tcp.{pay}"), vec!["NXDOMAIN".to_owned()]),
        // An unnamed port has no SRV record.
        (
            pay.to_owned(),
            vec![format!("0 100 80 {pay}"), format!("0 100 9000 {pay}")],
        ),
        (
            "both.shop.svc.clusterset.local.".to_owned(),
            vec!["0 100 42 both.shop.svc.clusterset.local.".to_owned()],
        ),
        ("_tcp.pay.shop.svc.clusterset.local.".to_owned(), Vec::new()),
        (
            "_udp.pay.shop.svc.clusterset.local.".to_owned(),
            vec!["NXDOMAIN".to_owned()],
        ),
    ] {
        assert_eq!(resolve_from_eu(&name, SRV), expected, "{name}");
    }
    assert_eq!(
        resolve_from_eu(&format!("_http._tcp.{pay}"), A),
        NODATA,
        "the name exists"
    );
}

#[test]
fn headless_srv_priority_is_locality_tier() {
    let at = "db.shop.svc.clusterset.local.";
    let expected = [
        // A target with two addresses gets a single SRV record.
        format!("0 100 5432 web-0.eu-1.{at}"),
        format!("1 100 5432 10-0-0-2.eu-1.{at}"),
        format!("2 100 5432 10-1-0-3.us-1.{at}"),
    ];
    assert_eq!(resolve_from_eu(&format!("_pg._tcp.{at}"), SRV), expected);
    assert_eq!(resolve_from_eu(at, SRV).len(), 6, "three endpoints, two ports");
}

#[test]
fn srv_records_carry_the_addresses_of_their_targets() {
    let from = build_locality("eu", "eu-a");
    let name = Name::from_ascii("_pg._tcp.db.shop.svc.clusterset.local.").unwrap();
    let DnsZoneLookup::Records { additionals, .. } =
        zone::find_records(&sample_view(), query_context(&from), &name, SRV)
    else {
        panic!("exists")
    };
    let addresses: Vec<_> = additionals.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(addresses.len(), 4, "{addresses:?}");
    for address in ["10.0.0.1", "fd00::1", "10.0.0.2", "10.1.0.3"] {
        assert!(addresses.contains(&address.to_owned()), "{address}");
    }
}

#[test]
fn empty_non_terminals_return_nodata_and_unknown_names_nxdomain() {
    for (name, expected) in [
        ("clusterset.local.", &NODATA[..]),
        ("svc.clusterset.local.", &NODATA),
        ("shop.svc.clusterset.local.", &NODATA),
        ("bank.svc.clusterset.local.", &NXDOMAIN),
        ("none.shop.svc.clusterset.local.", &NXDOMAIN),
        ("pod.clusterset.local.", &NXDOMAIN),
        ("a_b.shop.svc.clusterset.local.", &NXDOMAIN),
        ("region.isthmus.", &NODATA),
        ("eu.region.isthmus.", &NODATA),
        ("svc.eu.region.isthmus.", &NODATA),
        ("mars.region.isthmus.", &NXDOMAIN),
        ("pod.eu.region.isthmus.", &NXDOMAIN),
        ("cluster.local.", &["outside"]),
        ("none.shop.svc.cluster.local.", &["outside"]),
        ("none.shop.", &["outside"]),
        ("local.", &["outside"]),
        ("notclusterset.local.", &["outside"]),
        (".", &["outside"]),
        ("example.com.", &["outside"]),
    ] {
        assert_eq!(resolve_from_eu(name, A), expected, "{name}");
    }
    assert_eq!(resolve_from_eu("clusterset.local.", NS), ["ns.dns.clusterset.local."]);
    assert!(
        resolve_from_eu("clusterset.local.", SOA)[0].contains(" 42 "),
        "the serial is the revision"
    );
}

#[test]
fn region_zone_lists_ready_endpoints_first() {
    for (name, kind, expected) in [
        ("pay.shop.svc.eu.region.isthmus.", A, &["10.0.0.6", "10.0.0.5"][..]),
        ("pay.shop.svc.us.region.isthmus.", A, &["10.1.0.7"]),
        ("PAY.shop.svc.US.region.isthmus.", A, &["10.1.0.7"]),
        ("pay.shop.svc.us.region.isthmus.", AAAA, &[]),
        ("db.shop.svc.eu.region.isthmus.", A, &["10.0.0.1", "10.0.0.2"]),
        ("idle.shop.svc.eu.region.isthmus.", A, &NXDOMAIN),
        ("down.shop.svc.eu.region.isthmus.", A, &NXDOMAIN),
        ("pay.shop.svc.mars.region.isthmus.", A, &NXDOMAIN),
        ("shop.svc.eu.region.isthmus.", A, &[]),
        ("bank.svc.eu.region.isthmus.", A, &NXDOMAIN),
        ("x.pay.shop.svc.eu.region.isthmus.", A, &NXDOMAIN),
    ] {
        assert_eq!(resolve_from_eu(name, kind), expected, "{name}");
    }
}

#[test]
fn evacuated_region_sorts_last_during_drill() {
    let with = |percent| {
        let order = CatalogUpdate {
            region: RegionId::parse("eu").unwrap(),
            held: sample_view().cursor(),
            full: false,
            upserts: vec![evacuation_override("eu", percent)],
            removed: Vec::new(),
            committed_at: None,
        };
        sample_view().with_update(order)
    };
    let from = build_locality("eu", "eu-a");
    let first = |view: &View, now| {
        let context = QueryContext {
            now: Timestamp(now),
            ..query_context(&from)
        };
        resolve_records(view, context, "db.shop.svc.clusterset.local.", A).remove(0)
    };
    assert_eq!(first(&with(100), 999), "10.1.0.3");
    assert_eq!(first(&with(100), 1_000), "10.0.0.1", "the override expired");
    assert_eq!(
        first(&with(50), 999),
        "10.0.0.1",
        "half of the traffic still goes there"
    );
}

#[test]
fn short_service_names_resolve() {
    let [v4, _] = derive_virtual_ips("pay.shop");
    for name in ["pay.shop.", "pay.shop.svc.", "pay.shop.svc.cluster.local."] {
        assert_eq!(resolve_from_eu(name, A), [v4.to_string()], "{name}");
    }
}

#[test]
fn displayed_dns_lookup_matches_server_responses() {
    let from = build_locality("eu", "eu-a");
    let resolve = |name| resolve_for_display(&sample_view(), name, query_context(&from));
    let [v4, v6] = derive_virtual_ips("pay.shop");
    for name in [
        "pay.shop",
        "Pay.Shop",
        "pay.shop.svc.clusterset.local",
        "pay.shop.svc.clusterset.local.",
    ] {
        let resolved = resolve(name);
        assert_eq!(
            (resolved.code, resolved.records.len()),
            ("NOERROR", 4),
            "{name}: {resolved:?}"
        );
        assert_eq!(
            resolved.records[0],
            format!("pay.shop.svc.clusterset.local. 5 IN A {v4}")
        );
        assert_eq!(
            resolved.records[1],
            format!("pay.shop.svc.clusterset.local. 5 IN AAAA {v6}")
        );
    }
    for (name, code) in [
        ("none.shop", "NXDOMAIN"),
        ("shop.svc.clusterset.local", "NODATA"),
        ("clusterset.local", "NODATA"),
        ("region.isthmus", "NODATA"),
        ("example.com", "NXDOMAIN"),
        ("www.example.com", "REFUSED"),
        ("bad..name", "REFUSED"),
    ] {
        assert_eq!(resolve(name).code, code, "{name}");
    }
}

#[test]
fn unwatched_endpoints_do_not_cause_nxdomain() {
    use crate::model::EndpointCoverage;
    let view = sample_view().with_coverage(EndpointCoverage::Of(std::sync::Arc::default()));
    let from = build_locality("eu", "eu-a");
    let lookup = |name: &str, kind| resolve_records(&view, query_context(&from), name, kind);
    let [v4, _] = derive_virtual_ips("pay.shop");
    assert_eq!(lookup("pay.shop.svc.clusterset.local.", A), [v4.to_string()]);
    assert_eq!(lookup("nobody.shop.svc.clusterset.local.", A), NXDOMAIN);
    assert_eq!(lookup("shop.svc.clusterset.local.", A), NODATA);
    assert_eq!(lookup("pay.shop.svc.eu.region.isthmus.", A), ["unheld pay.shop"]);
    assert_eq!(lookup("pay.shop.svc.mars.region.isthmus.", A), NXDOMAIN);
    let headless = sample_view()
        .services()
        .filter_map(|(name, entry)| {
            entry
                .service
                .as_ref()
                .filter(|it| it.headless)
                .map(|_| name.to_string())
        })
        .collect::<Vec<_>>();
    for name in headless {
        let unheld = [format!("unheld {name}")];
        for below in ["", "eu-1.", "host.eu-1.", "_tcp."] {
            assert_eq!(
                lookup(&format!("{below}{name}.svc.clusterset.local."), A),
                unheld,
                "{below}{name}"
            );
        }
        let resolved = resolve_for_display(&view, &format!("{name}.svc.clusterset.local"), query_context(&from));
        assert_eq!(resolved.code, "SERVFAIL");
    }
}

#[test]
fn failover_policy_orders_and_excludes_regions() {
    let resolve = |spec: &str, name: &str| {
        let id = crate::model::ObjectId::new("FailoverPolicy", "shop".parse().unwrap(), "db", "eu".parse().unwrap());
        let header = r#""apiVersion": "isthmus.dev/v1", "kind": "FailoverPolicy""#;
        let policy = CatalogResource::Object(crate::model::ConfigObject {
            id: id.unwrap(),
            body: format!(r#"{{{header}, "metadata": {{"name": "db", "namespace": "shop"}}, "spec": {spec}}}"#).into(),
            created_at: Timestamp(0),
            generation: 1,
        });
        let view = build_test_view(vec![
            policy,
            CatalogResource::Service(build_test_service("db.shop", true, &[("pg", 5432)])),
            build_test_endpoint("db.shop", "db-1", "ap", "10.2.0.1", EndpointState::Ready).into(),
            build_test_endpoint("db.shop", "db-2", "us", "10.1.0.1", EndpointState::Ready).into(),
        ]);
        resolve_records(&view, query_context(&build_locality("eu", "eu-a")), name, A)
    };
    let all = "db.shop.svc.clusterset.local.";
    assert_eq!(resolve("{}", all), ["10.2.0.1", "10.1.0.1"]);
    assert_eq!(resolve(r#"{"order": ["us"]}"#, all), ["10.1.0.1", "10.2.0.1"]);
    let denied = r#"{"deniedRegions": ["us"]}"#;
    assert_eq!(resolve(denied, all), ["10.2.0.1"]);
    for name in [
        "10-1-0-1.us-1.db.shop.svc.clusterset.local.",
        "db.shop.svc.us.region.isthmus.",
    ] {
        assert_eq!(resolve("{}", name), ["10.1.0.1"], "{name}");
        assert_eq!(resolve(denied, name), NXDOMAIN, "{name}");
    }
}
