//! Tests of the traffic store.

use std::{path::Path, sync::Arc};

use mesh::model::{ExportAudience, Timestamp};

use super::*;
use crate::store::catalog::{
    CatalogCommand, ImportSet,
    testing::{
        TestCatalog, build_export_audience, build_import_set, build_peer_record, build_service, build_workload_lease,
        export_command, import_command, parse_region,
    },
};

/// A report of seven requests to a service, of which `failed` failed.
fn build_traffic_report(service: &str, caller: &str, region: &str, failed: u32) -> pb::Traffic {
    pb::Traffic {
        service: service.to_owned(),
        caller: caller.to_owned(),
        region: region.to_owned(),
        classes: vec![100],
        counts: vec![7],
        failed: [("503".to_owned(), failed)].into(),
        ..pb::Traffic::default()
    }
}

fn build_visits(traffic: &[pb::Traffic]) -> Visits {
    Visits {
        traffic: traffic.to_vec(),
        delayed: false,
    }
}

/// A report of requests to `pay.shop` in `eu` that are overdue, and of one that spilled.
fn build_waiting_report(caller: &str, overdue: u32) -> pb::Traffic {
    pb::Traffic {
        service: "pay.shop".into(),
        caller: caller.into(),
        region: "eu".into(),
        waiting_classes: vec![300],
        waiting_counts: vec![overdue],
        overdue,
        spilled: 1,
        ..pb::Traffic::default()
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_summed_over_reporters_but_not_over_time() {
    let mut eu = TestCatalog::new("eu");
    eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "pay-1",
        &["pay.shop"],
    ))));
    eu.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    let (traffic, web) = (build_test_store(), "spiffe://eu.test/ns/shop/sa/web".parse().unwrap());
    let report = |proxy: &str, overdue| {
        let proxy = proxy.parse().unwrap();
        traffic.record_outbound(
            Some(&proxy),
            Some(&web),
            &eu.state,
            &[build_waiting_report("", overdue)],
        );
    };
    let count = || {
        let (_, totals) = traffic.counts_by_callee(Duration::from_secs(60), None);
        let totals = totals
            .iter()
            .map(|(_, counts)| (counts.waiting.overdue, counts.spilled));
        totals.collect::<Vec<_>>()
    };
    let mut visits = build_visits(&[build_waiting_report("shop/web", 100)]);
    for _ in 0..2 {
        report("web-1", 5);
        report("web-2", 20);
        traffic.record_peer_report(&parse_region("us"), &eu.state, &visits);
    }
    assert_eq!(count(), [(125, 6)]);
    let recent = traffic.summarize_recent();
    assert_eq!((recent.local[0].overdue, recent.remote[0].overdue), (25, 100));
    report("web-2", 0);
    assert_eq!(count(), [(105, 7)]);

    tokio::time::advance(Duration::from_secs(15)).await;
    visits.delayed = true;
    traffic.record_peer_report(&parse_region("us"), &eu.state, &visits);
    assert_eq!(
        count(),
        [(0, 7)],
        "silent reporters expire, and a backlog is not the present"
    );
    assert_eq!(traffic.time_series(Duration::from_secs(60), None).1, []);
}

fn build_test_store() -> TrafficStore {
    TrafficStore::load(Path::new("/none"), Timestamp(0))
}

#[tokio::test(start_paused = true)]
async fn inbound_reports_count_only_external_callers() {
    let mut eu = TestCatalog::new("eu");
    eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let traffic = build_test_store();
    let reports = |service, caller| build_traffic_report(service, caller, "", 0);
    let all = [
        reports("pay.shop", "spiffe://us.test/ns/shop/sa/web"),
        reports("pay.shop", "none"),
        reports("pay.shop", "shop/web"),
        reports("pay.shop", "spiffe://stranger/ns/shop/sa/web"),
        reports("pay.shop", "spiffe://eu.test/ns/shop/sa/web"),
        reports("pay.shop", "spiffe://us.test/whoever"),
        reports("cart.shop", "none"),
    ];
    traffic.record_inbound(&build_workload_lease("pay-1", &["pay.shop"]), &eu.state, &all);
    let recent = traffic.summarize_recent();
    assert_eq!((&recent.local[0].counts, recent.remote.len()), (&vec![7], 0));
    tokio::time::advance(Duration::from_secs(10)).await;
    let (_, heard) = traffic.external_counts_by_edge(Duration::from_secs(60), None);
    let callers: Vec<_> = heard.iter().map(|(edge, _)| edge.caller.to_string()).collect();
    assert_eq!(callers, ["spiffe://us.test/ns/shop/sa/web", "none"]);
    assert!(
        heard
            .iter()
            .all(|(edge, counts)| &*edge.callee.region == "eu" && counts.requests() == 7)
    );
    assert_eq!(
        traffic.counts_by_edge(Duration::from_secs(60), None).1.len(),
        0,
        "inbound counts are stored separately"
    );
}

#[tokio::test(start_paused = true)]
async fn cross_region_calls_are_reported_to_the_serving_region() {
    let (mut eu, mut us) = (TestCatalog::new("eu"), TestCatalog::new("us"));
    eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    us.apply_command(CatalogCommand::PutPeer(build_peer_record("eu")));
    us.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "pay-1",
        &["pay.shop"],
    ))));
    us.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    let shown = ImportSet {
        services: vec![build_service("pay.shop", "us")],
        ..build_import_set(1, true)
    };
    eu.apply_command(import_command("us", shown));
    eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "cart-1",
        &["cart.shop"],
    ))));
    let (there, here) = (build_test_store(), build_test_store());
    let web = "spiffe://eu.test/ns/shop/sa/web".parse().unwrap();
    let all = [
        build_traffic_report("pay.shop", "", "us", 2),
        // A request that found no endpoint is attributed to the region that defines the service.
        build_traffic_report("pay.shop", "", "", 7),
        build_traffic_report("cart.shop", "", "eu", 0),
        build_traffic_report("cart.shop", "", "", 7),
    ];
    there.record_outbound(Some(&"web-1".parse().unwrap()), Some(&web), &eu.state, &all);
    let visits = there.take_peer_reports(&parse_region("us"), &eu.state);
    assert_eq!(visits.len(), 2, "{visits:?}");
    assert!(there.take_peer_reports(&parse_region("us"), &eu.state).is_empty());
    here.record_peer_report(&parse_region("eu"), &us.state, &build_visits(&visits));
    tokio::time::advance(Duration::from_secs(10)).await;
    let (_, heard) = here.counts_by_edge(Duration::from_secs(60), None);
    let failures: Vec<_> = heard.iter().map(|(_, counts)| counts.failures()).collect();
    assert_eq!(failures, [7, 2]);
    assert!(
        heard
            .iter()
            .all(|(edge, _)| edge.caller == TrafficCaller::Foreign(web.clone()))
    );
    let counted = here.counts_since(&"pay.shop".parse().unwrap(), &mut 0);
    assert_eq!(counted.iter().map(|(_, counts)| counts.requests()).sum::<u64>(), 14);
}

#[tokio::test(start_paused = true)]
async fn peer_can_report_only_its_own_callers() {
    let mut eu = TestCatalog::new("eu");
    for name in ["us", "ap"] {
        eu.apply_command(CatalogCommand::PutPeer(build_peer_record(name)));
    }
    eu.apply_command(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "w1",
        &["pay.shop", "secret.shop"],
    ))));
    eu.apply_command(export_command("pay.shop", build_export_audience(&["us"])));
    let (traffic, us) = (build_test_store(), parse_region("us"));
    let web = "spiffe://eu.test/ns/shop/sa/web".parse().unwrap();
    traffic.record_outbound(
        None,
        Some(&web),
        &eu.state,
        &[build_traffic_report("pay.shop", "", "eu", 1)],
    );
    let lies = [
        build_traffic_report("secret.shop", "shop/web", "eu", 7),
        build_traffic_report("nobody.shop", "shop/web", "eu", 7),
        build_traffic_report("pay.shop", "spiffe://eu.test/ns/shop/sa/web", "eu", 7),
        build_traffic_report("pay.shop", "spiffe://ap.test/ns/shop/sa/web", "eu", 7),
        build_traffic_report("pay.shop", "none", "eu", 7),
        build_traffic_report("pay.shop", "shop/web", "us", 7),
        build_traffic_report("pay.shop", "shop/web", "ap", 7),
    ];
    traffic.record_peer_report(&us, &eu.state, &build_visits(&lies));
    traffic.record_peer_report(
        &parse_region("ap"),
        &eu.state,
        &build_visits(&[build_traffic_report("pay.shop", "shop/web", "eu", 7)]),
    );
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(traffic.counts_by_edge(Duration::from_secs(60), None).1.len(), 1);

    // A peer reports too many callers, with overflowing counts. Its excess callers are aggregated, and other
    // reporters are unaffected.
    for part in 0..20 {
        let many = (0..REPORT_EDGES_MAX).map(|at| pb::Traffic {
            counts: vec![u32::MAX],
            ..build_traffic_report("pay.shop", &format!("shop/c{part}-{at}"), "eu", u32::MAX)
        });
        traffic.record_peer_report(&us, &eu.state, &build_visits(&many.collect::<Vec<_>>()));
    }
    tokio::time::advance(Duration::from_secs(10)).await;
    let (_, heard) = traffic.counts_by_edge(Duration::from_secs(60), None);
    let own: Vec<_> = heard
        .iter()
        .filter(|(edge, _)| !matches!(edge.caller, TrafficCaller::Foreign(_)))
        .collect();
    assert_eq!((heard.len(), own.len()), (1_002, 1));
    let rest = heard
        .iter()
        .find(|(edge, _)| edge.caller.to_string() == "spiffe://us.test");
    assert!(
        rest.is_some_and(|(_, counts)| counts.requests() > 0),
        "excess callers are still counted"
    );
    assert_eq!((own[0].1.requests(), own[0].1.failures()), (7, 1));
}
