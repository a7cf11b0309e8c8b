mod faults;
mod proofs;

use mesh::traffic::{bucket_index, count_total};
use prost::Message;
use proto::{
    federation::v1::{DrillTrafficReport, ServiceLoad, TrafficWindow, ZoneRequests},
    registry::v1::Traffic,
};

use super::{measurements::STORED_BYTES_MAX, *};

const PAY: &str = "pay.shop";
const STARTED_AT_MS: i64 = 1_000_000;

fn build_traffic(region: &str, requests: u32, failed: u32) -> Traffic {
    Traffic {
        service: PAY.to_owned(),
        region: region.to_owned(),
        classes: vec![bucket_index(1_000).into()],
        counts: vec![requests],
        failed: [("503".to_owned(), failed)].into(),
        ..Traffic::default()
    }
}

fn build_report(source: u64, traffic: Vec<Traffic>) -> DrillTrafficReport {
    DrillTrafficReport {
        source,
        traffic,
        ..DrillTrafficReport::default()
    }
}

/// An evacuation of `eu` with `--min-success 99`. Before it, `eu` served its own clients.
struct TestDrill {
    run: pb::DrillRun,
    monitor: DrillMonitor,
    now_ms: u64,
}

impl TestDrill {
    fn new(seconds: i64, steps: &[u32]) -> Self {
        let flags = pb::DrillGuards {
            min_success: 99.0,
            ..pb::DrillGuards::default()
        };
        let mut monitor = DrillMonitor {
            guards: Some(build_flag_guards(&flags)),
            ..DrillMonitor::default()
        };
        monitor.tally.scoped.insert(PAY.to_owned());
        let evacuation = pb::Evacuation {
            scope: Some(pb::EndpointScope {
                region: "eu".to_owned(),
                ..pb::EndpointScope::default()
            }),
            steps: steps.to_vec(),
            drain: false,
        };
        let run = pb::DrillRun {
            origin: "eu".to_owned(),
            started_at_ms: STARTED_AT_MS,
            ends_at_ms: STARTED_AT_MS + seconds * 1_000,
            percent: 100,
            spec: Some(pb::DrillSpec {
                evacuate: Some(evacuation),
                guards: Some(flags),
                ..pb::DrillSpec::default()
            }),
            ..pb::DrillRun::default()
        };
        Self {
            run,
            monitor,
            now_ms: 0,
        }
    }

    /// Polls a second later, and gets one report from each listed region.
    fn poll(&mut self, reports: Vec<(&str, DrillTrafficReport)>) -> Option<pb::DrillVerdict> {
        self.now_ms += 1_000;
        let answers = reports.into_iter().map(|(region, mut report)| {
            report.age_ms = self.now_ms;
            if self.now_ms == 1_000 && report.baseline.is_empty() {
                let traffic = vec![build_traffic(region, 1_000, 0)];
                report.baseline = vec![TrafficWindow { traffic }; 2];
            }
            let answer = DrillTrafficAnswer {
                reports: vec![report],
                ..DrillTrafficAnswer::default()
            };
            (region.to_owned(), answer)
        });
        let answers: Vec<_> = answers.collect();
        self.monitor
            .add_answers(&self.run, self.now_ms, &answers, !answers.is_empty())
    }

    fn poll_own(&mut self, traffic: Vec<Traffic>) -> Option<pb::DrillVerdict> {
        self.poll(vec![("eu", build_report(1, traffic))])
    }

    /// Ends the drill, and returns its outcome and cause.
    fn end(&mut self) -> String {
        self.run.ended_at_ms = STARTED_AT_MS + self.now_ms as i64;
        let (outcome, verdict) = self.monitor.verdict(&self.run);
        format!("{outcome} {}", verdict.cause).trim().to_owned()
    }

    /// Replaces the evacuation.
    fn with_spec(mut self, spec: &serde_json::Value) -> Self {
        self.run.spec = Some(mesh::rules::drill::parse_drill_spec(spec).unwrap());
        self
    }

    fn count_requests(&self) -> u64 {
        count_total(&self.monitor.measurements(&self.run).outcomes.unwrap())
    }
}

#[test]
fn evacuation_is_judged_by_the_share_that_left_the_region() {
    for (moved, expected) in [(100, "SUCCEEDED"), (22, "FAILED not-moved"), (0, "FAILED not-moved")] {
        let mut drill = TestDrill::new(10, &[]);
        for _ in 0..10 {
            let own = vec![build_traffic("us", moved, 0), build_traffic("eu", 100 - moved, 0)];
            // The peer's clients never used `eu`, so they must not count as moved.
            let peer = vec![build_traffic("us", 5_000, 0)];
            assert_eq!(
                drill.poll(vec![("eu", build_report(1, own)), ("us", build_report(2, peer))]),
                None
            );
        }
        assert_eq!(drill.end(), expected);
        let measured = drill.monitor.measurements(&drill.run);
        assert_eq!(measured.moved_percent.map(f64::round), Some(f64::from(moved)));
        assert_eq!(measured.shift_ms, (moved == 100).then_some(1_000));
        assert_eq!((drill.count_requests(), measured.series.len()), (51_000, 10));
    }
}

#[test]
fn only_the_pause_of_a_promotion_is_excused() {
    use mesh::traffic::promotion::{STARTED, describe_resumption};

    for (resumes, failed_later, expected) in [
        (true, 0, "SUCCEEDED"),
        (true, 50, "FAILED not-served"),
        (false, 0, "FAILED not-served"),
    ] {
        let mut drill = TestDrill::new(10, &[]);
        let build_event = |text| pb::DrillEvent { at_ms: 0, text };
        drill.run.timeline.push(build_event(STARTED.to_owned()));
        for failed in [100, 100, 0, 0, 0] {
            assert_eq!(drill.poll_own(vec![build_traffic("us", 100, failed)]), None);
        }
        let resumption = resumes.then(|| build_event(describe_resumption(Duration::from_secs(2))));
        drill.run.timeline.extend(resumption);
        for _ in 0..5 {
            let breach = drill.poll_own(vec![build_traffic("us", 100, failed_later)]);
            assert_eq!(breach.is_some(), failed_later > 0);
        }
        drill.end();
        drill.poll_own(Vec::new());
        let (outcome, verdict) = drill.monitor.verdict(&drill.run);
        assert_eq!(format!("{outcome} {}", verdict.cause).trim(), expected);
        assert_eq!(verdict.text.contains("during which 200 requests failed"), resumes);
    }
}

#[test]
fn users_that_public_dns_sends_to_another_region_count_as_moved() {
    // Each region served 100 requests a second before.
    for (has_dns, requests, expected) in [
        (true, 200, "SUCCEEDED"),
        (true, 110, "INCONCLUSIVE no-traffic"),
        (false, 200, "INCONCLUSIVE no-traffic"),
    ] {
        let mut drill = TestDrill::new(10, &[]);
        let service = has_dns.then(|| "public-isthmus-dns.shop".to_owned());
        drill.monitor.tally.scoped.extend(service);
        for _ in 0..10 {
            let peer = build_report(2, vec![build_traffic("us", requests, 0)]);
            drill.poll(vec![("eu", build_report(1, Vec::new())), ("us", peer)]);
        }
        assert_eq!(drill.end(), expected);
    }
}

#[test]
fn each_step_is_judged_by_its_own_requests() {
    for (first, second, expected) in [(50, 100, "SUCCEEDED"), (50, 50, "FAILED not-moved")] {
        let mut drill = TestDrill::new(20, &[50, 100]);
        for moved in [[first; 10], [second; 10]].concat() {
            drill.poll_own(vec![build_traffic("us", moved, 0), build_traffic("eu", 100 - moved, 0)]);
        }
        assert_eq!(drill.end(), expected);
        let shift_ms = drill.monitor.measurements(&drill.run).shift_ms;
        assert_eq!(shift_ms.map(|ms| ms >= 10_000), (second == 100).then_some(true));
    }
}

#[test]
fn zone_evacuation_is_judged_by_the_load_of_its_endpoints() {
    for (stayed, expected) in [(0, "SUCCEEDED"), (39, "FAILED not-moved")] {
        let mut drill = TestDrill::new(10, &[]);
        let evacuation = drill.run.spec.as_mut().unwrap().evacuate.as_mut().unwrap();
        evacuation.scope.as_mut().unwrap().zone = "a".to_owned();
        let region = drill.monitor.tally.regions.entry("eu".to_owned()).or_default();
        region.set_loads(&[ServiceLoad {
            service: PAY.to_owned(),
            requests_per_second: 100.0,
            evacuated_rps: 50.0,
            ..ServiceLoad::default()
        }]);
        let mut report = build_report(1, vec![build_traffic("eu", 100, 0)]);
        for (zone, requests) in [("a", stayed), ("b", 100 - stayed)] {
            report.inbound.push(ZoneRequests {
                service: PAY.to_owned(),
                zone: zone.to_owned(),
                requests,
                ..ZoneRequests::default()
            });
        }
        for _ in 0..10 {
            drill.poll(vec![("eu", report.clone())]);
        }
        assert_eq!(drill.end(), expected);
    }
}

#[test]
fn hanging_requests_of_a_peer_end_a_long_drill_at_once() {
    let mut drill = TestDrill::new(3_600, &[]);
    for second in 0..600 {
        let failed = if second % 50 == 49 { 3 } else { 0 };
        assert_eq!(drill.poll_own(vec![build_traffic("us", 100, failed)]), None);
    }
    let mut hanging = build_report(2, Vec::new());
    hanging.waiting.push(Traffic {
        waiting_classes: vec![bucket_index(2_000_000).into()],
        waiting_counts: vec![40],
        overdue: 40,
        ..build_traffic("us", 0, 0)
    });
    let verdict = drill.poll(vec![("us", hanging)]).unwrap();
    assert_eq!((&*verdict.cause, &*verdict.service), ("breach", PAY));
    let measured = drill.monitor.measurements(&drill.run);
    assert_eq!(measured.guards[0].state, "breached");
    assert!((60..=120).contains(&measured.series.len()), "{}", measured.series.len());
    assert_eq!(measured.series[9].regions["us"].round(), 100.0);
}

#[test]
fn guarded_drill_ends_without_measurements() {
    let mut drill = TestDrill::new(300, &[]);
    let verdict = (0..40).find_map(|_| drill.poll(Vec::new())).unwrap();
    assert_eq!((&*verdict.cause, drill.now_ms), ("no-measurements", 32_000));
}

#[test]
fn silent_peer_is_listed_and_decides_only_if_relevant() {
    for (is_relevant, expected) in [(true, "INCONCLUSIVE no-measurements"), (false, "SUCCEEDED")] {
        let mut drill = TestDrill::new(1, &[]);
        let peer = drill.monitor.tally.regions.entry("us".to_owned()).or_default();
        peer.is_relevant = is_relevant;
        drill.poll_own(vec![build_traffic("us", 100, 0)]);
        assert_eq!(drill.end(), expected);
        assert_eq!(drill.monitor.measurements(&drill.run).missing.len(), 1);
    }
}

#[test]
fn new_leader_neither_loses_nor_doubles_the_counts_of_2000_services() {
    let build_full = |source, requests| {
        let traffic = (0..2_000).map(|number| Traffic {
            service: format!("service-{number}.shop"),
            ..build_traffic("us", requests, if source == 1 && number == 1_999 { 5 } else { 0 })
        });
        let mut report = build_report(source, traffic.collect());
        report.is_full = true;
        ("eu", report)
    };
    let mut drill = TestDrill::new(10, &[]);
    drill.poll(vec![build_full(1, 10), build_full(2, 10)]);
    drill.poll(vec![build_full(1, 10), build_full(2, 20)]);
    let checkpoint = drill.monitor.checkpoint();
    assert!(checkpoint.len() <= STORED_BYTES_MAX, "{}", checkpoint.len());
    drill.monitor = DrillMonitor::resume(&checkpoint).unwrap();
    assert_eq!(drill.count_requests(), 60_000);
    // Node 1 died with the only failures.
    drill.poll(vec![build_full(2, 30)]);
    assert_eq!((drill.count_requests(), &*drill.end()), (80_000, "FAILED not-served"));
    let measured = drill.monitor.measurements(&drill.run);
    assert!(measured.encoded_len() <= STORED_BYTES_MAX);
    assert_eq!(
        (&*measured.services[0].service, measured.services_omitted),
        ("service-1999.shop", 1_950)
    );
    assert!(DrillMonitor::resume(&[]).is_none());
}

#[test]
fn service_that_stays_by_policy_is_not_unmoved_and_proves_nothing() {
    for (others, expected) in [(100, "SUCCEEDED"), (0, "INCONCLUSIVE no-traffic")] {
        let mut drill = TestDrill::new(10, &[]);
        drill.monitor.tally.scoped.insert("db.shop".to_owned());
        let mut pinned = pb::ServicePrediction {
            service: "db.shop".to_owned(),
            problems: vec![pb::PredictedProblem::default()],
            ..pb::ServicePrediction::default()
        };
        pinned.problems[0].cause = "residency".to_owned();
        drill.run.prediction.get_or_insert_default().services.push(pinned);
        let stayed = Traffic {
            service: "db.shop".to_owned(),
            ..build_traffic("eu", 100, 0)
        };
        for _ in 0..10 {
            drill.poll_own(vec![stayed.clone(), build_traffic("us", others, 0)]);
        }
        assert_eq!(drill.end(), expected);
        assert!(
            drill
                .monitor
                .verdict(&drill.run)
                .1
                .text
                .ends_with("stayed by policy: db.shop")
        );
    }
}

#[test]
fn gateway_outage_counts_only_requests_that_enter_the_region() {
    for (client, server, expected) in [("us", "eu", "SUCCEEDED"), ("eu", "us", "INCONCLUSIVE no-traffic")] {
        let mut drill = TestDrill::new(1, &[]).with_spec(&serde_json::json!({"gateway": {"id": "gw-1"}}));
        drill.poll(vec![(client, build_report(1, vec![build_traffic(server, 100, 0)]))]);
        assert_eq!(drill.end(), expected);
    }
}

#[test]
fn data_cut_waits_for_the_counts_of_the_peer() {
    for (failed, expected) in [(0, "SUCCEEDED"), (100, "FAILED not-served")] {
        let mut drill = TestDrill::new(2, &[]).with_spec(&serde_json::json!({"cutLink": {"peer": "us", "data": true}}));
        (drill.monitor.link.was_up_before, drill.monitor.link.went_down) = (true, true);
        drill
            .monitor
            .tally
            .regions
            .entry("us".to_owned())
            .or_default()
            .is_relevant = true;
        drill.poll(vec![("us", build_report(2, Vec::new()))]);
        drill.poll_own(vec![build_traffic("eu", 100, 0)]);
        assert!(drill.monitor.tally.was_called(&drill.run, PAY));
        assert_eq!(drill.end(), "INCONCLUSIVE no-measurements");
        assert!(drill.monitor.is_awaiting_peer(&drill.run));
        drill.poll(vec![("us", build_report(2, vec![build_traffic("us", 100, failed)]))]);
        assert!(!drill.monitor.is_awaiting_peer(&drill.run));
        assert_eq!(drill.end(), expected);
    }
}

#[test]
fn drill_of_a_peer_region_lists_the_unshared_services_as_missing() {
    let mut drill = TestDrill::new(1, &[]);
    drill.run.origin = "us".to_owned();
    drill.poll_own(vec![build_traffic("us", 100, 0)]);
    assert_eq!(drill.end(), "SUCCEEDED");
    assert!(drill.monitor.measurements(&drill.run).missing[0].contains("eu does not share with us"));
}

#[test]
fn stored_checkpoint_stays_readable() {
    let fields: [&[u8]; 6] = [
        b"\x08\xe8\x07",
        b"\x12\x0b\x0a\x02eu\x12\x05\x10\xe8\x07\x20\x01",
        b"\x1a\x12\x0a\x10\x0a\x03a.b\x12\x09\x09\0\0\0\0\0\0\xf0\x3f",
        b"\x28\xf4\x03",
        b"\x30\x03",
        b"\x3a\x04\x08\x01\x10\x01",
    ];
    let DrillMonitor { tally, link, .. } = DrillMonitor::resume(&fields.concat()).unwrap();
    assert_eq!((tally.now_ms, tally.shift_ms, tally.leaked), (1_000, Some(500), 3));
    let region = &tally.regions["eu"];
    assert_eq!((region.heard_at_ms, region.is_relevant), (Some(1_000), true));
    let movement = tally.steps[0]["a.b"].to_movement(&pb::EndpointScope::default(), 100, None);
    assert_eq!(movement.total.to_string(), "1");
    assert!(link.was_up_before && link.went_down && !link.came_back);
}

#[test]
fn only_peers_that_get_the_effect_are_asked() {
    use crate::store::catalog::{
        CatalogCommand,
        testing::{
            TestCatalog, build_export_audience, build_peer_record, build_workload_lease, export_command, parse_region,
        },
    };
    let mut eu = TestCatalog::new("eu");
    eu.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let lease = build_workload_lease("w1", &["open.shop", "own.shop"]);
    eu.apply_command(CatalogCommand::AttachWorkload(lease.into()));
    eu.apply_command(export_command("open.shop", build_export_audience(&["us"])));
    for (service, expected) in [("", true), ("open.shop", true), ("own.shop", false)] {
        let mut spec = pb::DrillSpec::default();
        spec.evacuate
            .get_or_insert_default()
            .scope
            .get_or_insert_default()
            .service = service.to_owned();
        assert_eq!(super::receives_effect(&eu.state, &spec, &parse_region("us")), expected);
    }
}

#[test]
fn connections_that_stay_in_the_evacuated_region_are_in_the_verdict_and_missing() {
    let mut drill = TestDrill::new(1, &[100]);
    let mut report = build_report(1, Vec::new());
    for region in ["eu", "us"] {
        report.waiting.push(Traffic {
            open_streams: 2,
            ..build_traffic(region, 0, 0)
        });
    }
    drill.poll(vec![("eu", report)]);
    drill.run.ended_at_ms = drill.run.ends_at_ms;
    assert_eq!(drill.monitor.verdict(&drill.run).1.open_streams, 2);
    let missing = drill.monitor.measurements(&drill.run).missing;
    assert!(
        missing
            .iter()
            .any(|text| text.starts_with("2 connections to pay.shop stayed")),
        "{missing:?}"
    );
}
