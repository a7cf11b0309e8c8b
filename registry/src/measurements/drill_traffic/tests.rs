use std::sync::Arc;

use mesh::runtime::clock;

use super::*;
use crate::store::catalog::{
    CatalogCommand,
    testing::{TestCatalog, build_workload_lease, parse_region},
};

/// A node of `eu` with one proxy. Times are milliseconds since the start of the test.
struct TestNode {
    store: DrillTrafficStore,
    catalog: TestCatalog,
    lease: WorkloadLease,
    began: Instant,
}

impl TestNode {
    fn with_drill() -> Self {
        let (mut catalog, lease) = (TestCatalog::new("eu"), build_workload_lease("w1", &["pay.shop"]));
        catalog.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease.clone())));
        let node = Self {
            store: DrillTrafficStore::default(),
            catalog,
            lease,
            began: clock::now(),
        };
        node.refresh(0, &["d1"]);
        node
    }

    fn at(&self, ms: u64) -> Instant {
        self.began + Duration::from_millis(ms)
    }

    fn refresh(&self, ms: u64, ids: &[&str]) {
        let active = ids.iter().map(|id| (parse_region("eu"), (*id).to_owned()));
        self.store.refresh(active.collect(), self.at(ms));
    }

    fn record(&self, ms: u64, heartbeat: &pb::Heartbeat) {
        self.store
            .record(&self.lease, &self.catalog.state, heartbeat, self.at(ms));
    }

    fn report(&self, origin: &str, drill: &str, previous: Option<&DrillTrafficReport>) -> DrillTrafficReport {
        let query = DrillTrafficQuery {
            drill: drill.to_owned(),
            origin: origin.to_owned(),
            cursors: previous.map(|it| (it.source, it.cursor)).into_iter().collect(),
            ..DrillTrafficQuery::default()
        };
        self.store.report(&query, self.began)
    }
}

fn build_heartbeat(tags: &[&str], requests: u32, overdue: u32) -> pb::Heartbeat {
    pb::Heartbeat {
        tags_drills: true,
        drills: tags.iter().map(ToString::to_string).collect(),
        traffic: vec![pb::Traffic {
            service: "pay.shop".to_owned(),
            region: "eu".to_owned(),
            classes: vec![100],
            counts: vec![requests],
            waiting_classes: vec![300],
            waiting_counts: vec![overdue],
            overdue,
            ..pb::Traffic::default()
        }],
        ..pb::Heartbeat::default()
    }
}

fn count_requests(report: &DrillTrafficReport) -> u32 {
    report.traffic.iter().flat_map(|row| &row.counts).sum()
}

#[test]
fn lost_report_is_followed_by_a_full_one() {
    let node = TestNode::with_drill();
    node.record(10, &build_heartbeat(&[], 500, 0));
    node.record(1_000, &build_heartbeat(&["d1"], 7, 0));
    let first = node.report("eu", "d1", None);
    assert_eq!((first.is_full, count_requests(&first)), (true, 7));
    node.record(2_000, &build_heartbeat(&["d1"], 3, 0));
    let lost = node.report("eu", "d1", Some(&first));
    assert_eq!((lost.is_full, count_requests(&lost)), (false, 3));
    let repeated = node.report("eu", "d1", Some(&first));
    assert_eq!((repeated.is_full, count_requests(&repeated)), (true, 10));
}

#[test]
fn only_the_origin_of_a_known_drill_gets_a_report() {
    let node = TestNode::with_drill();
    node.record(1_000, &build_heartbeat(&["d1", "d2"], 7, 0));
    assert_eq!(node.report("us", "d1", None), DrillTrafficReport::default());
    assert_eq!(node.report("eu", "d2", None), DrillTrafficReport::default());
    node.refresh(59_000, &[]);
    assert_eq!(count_requests(&node.report("eu", "d1", None)), 7);
    node.refresh(60_000, &[]);
    assert_eq!(node.report("eu", "d1", None), DrillTrafficReport::default());
}

#[test]
fn waiting_gauge_is_replaced_and_outlasts_only_the_drill() {
    let node = TestNode::with_drill();
    let overdue = || {
        node.report("eu", "d1", None)
            .waiting
            .iter()
            .map(|row| row.overdue)
            .sum::<u32>()
    };
    node.record(1_000, &build_heartbeat(&["d1"], 0, 9));
    node.record(2_000, &build_heartbeat(&["d1"], 0, 4));
    assert_eq!(overdue(), 4);
    node.refresh(7_000, &["d1"]);
    assert_eq!(overdue(), 0, "the proxy has stopped reporting");
    node.record(7_100, &build_heartbeat(&["d1"], 0, 6));
    node.refresh(30_000, &[]);
    assert_eq!(overdue(), 6);
}

#[test]
fn untagged_reports_of_an_older_proxy_count_and_are_marked() {
    let node = TestNode::with_drill();
    let older = pb::Heartbeat {
        tags_drills: false,
        ..build_heartbeat(&[], 7, 0)
    };
    node.record(2_000, &older);
    node.record(2_000, &build_heartbeat(&[], 500, 0));
    node.record(20_000, &older);
    let report = node.report("eu", "d1", None);
    assert_eq!(
        (count_requests(&report), report.untagged),
        (7, vec!["pay.shop".to_owned()])
    );
}

#[test]
fn baseline_leaves_out_an_earlier_drill() {
    let node = TestNode::with_drill();
    let take = |ms| {
        let spans = Mutex::new(Vec::new());
        node.store.take_baselines(&[], node.at(ms), |span| {
            spans.lock().push(span.as_secs());
            CalleeCounts::new()
        });
        spans.into_inner()
    };
    assert_eq!((take(100), take(1_000)), (vec![], vec![60, 10]));
    node.refresh(3_000, &["d2"]);
    assert!(take(4_000).is_empty(), "the first baseline is reused");
    assert_eq!(node.report("eu", "d2", None).baseline.len(), 2);
    node.refresh(23_000, &["d3"]);
    assert_eq!(take(24_000), [20, 10]);
}

#[test]
fn drills_beyond_the_limit_are_counted() {
    let active = (0..DRILLS_PER_ORIGIN_MAX + 2).map(|number| (parse_region("us"), format!("d{number}")));
    assert_eq!(DrillTrafficStore::default().refresh(active.collect(), clock::now()), 2);
}

#[test]
fn plaintext_requests_are_not_counted_for_a_zone() {
    let (node, mut heartbeat) = (TestNode::with_drill(), build_heartbeat(&["d1"], 0, 0));
    heartbeat.load.push(pb::InboundLoad {
        service: "pay.shop".to_owned(),
        requests: 30,
        plaintext_requests: 28,
        ..pb::InboundLoad::default()
    });
    node.record(1_000, &heartbeat);
    assert_eq!(node.report("eu", "d1", None).inbound[0].requests, 2);
}
