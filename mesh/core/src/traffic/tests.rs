use std::time::Duration;

use proptest::prelude::*;

use super::*;

fn build_histogram(all: &[u64]) -> LatencyHistogram {
    let mut times = LatencyHistogram::default();
    for us in all {
        times.record(Duration::from_micros(*us));
    }
    times
}

proptest! {
    #[test]
    fn a_percentile_is_off_by_three_percent_at_most(
        mut all in prop::collection::vec(0..4_000_000_000u64, 1..300),
        percent in 1..=100u32,
    ) {
        let part = f64::from(percent) / 100.0;
        let found = build_histogram(&all).percentile(part).unwrap().as_micros() as f64;
        all.sort_unstable();
        let rank = ((part * all.len() as f64).ceil() as usize).clamp(1, all.len());
        let right = all[rank - 1] as f64;
        prop_assert!((found - right).abs() <= right * 0.032 + 1.0, "{found} instead of {right}");
    }

    #[test]
    fn merged_histograms_equal_combined_recording(
        one in prop::collection::vec(any::<u64>(), 0..100),
        other in prop::collection::vec(0..1_000_000u64, 0..100),
        limit in 0..2_000_000u64,
    ) {
        let together: Vec<u64> = one.iter().chain(&other).copied().collect();
        let mut sum = build_histogram(&one);
        sum.merge(&build_histogram(&other));
        prop_assert_eq!(&sum, &build_histogram(&together));
        prop_assert_eq!(sum.count(), together.len() as u64);
        let longer = together.iter().filter(|us| bucket_index(**us) > bucket_index(limit)).count();
        prop_assert_eq!(sum.longer_than(Duration::from_micros(limit)), longer as u64);
    }

    #[test]
    fn bucket_index_is_monotonic(one in any::<u64>(), other in any::<u64>()) {
        prop_assert_eq!(bucket_index(one.min(other)), bucket_index(one).min(bucket_index(other)));
        prop_assert!(usize::from(bucket_index(one)) < BUCKET_COUNT);
    }

    #[test]
    fn stats_round_trip_through_protobuf(
        all in prop::collection::vec(any::<u64>(), 20..50),
        failed in prop::collection::btree_map("[a-z0-9-]{1,32}", 1..6_u32, 0..5),
        version in "\\PC{0,70}",
        retries in any::<u32>(),
    ) {
        let failed = failed.into_iter().map(|(reason, count)| (reason.into(), count)).collect();
        let counts = RequestStats { times: build_histogram(&all), failed, retries, ..RequestStats::default() };
        let edge = TrafficEdge {
            callee: TrafficCallee::new(ServiceName::parse("pay.shop").unwrap(), &version, "eu"),
            caller: TrafficCaller::Account("shop".parse().unwrap(), "web".parse().unwrap()),
        };
        prop_assert!(edge.callee.version.len() <= 63 && version.starts_with(&*edge.callee.version));
        prop_assert_eq!(TrafficEdge::from_proto(&edge.to_proto(&counts)).unwrap(), (edge, counts.clone()));
        // Time buckets do not encode retries; only service graph edges do.
        let counts = RequestStats { retries: 0, ..counts };
        let slot = TrafficBucket { age: Duration::from_secs(9), counts, regions: [("us".into(), 4)].into(), failing: [("pay.shop".into(), 1)].into() };
        prop_assert_eq!(TrafficBucket::from_proto(&slot.to_proto()).unwrap(), slot);
    }
}

#[test]
fn no_requests_have_no_percentile_and_no_failures() {
    let none = RequestStats::default();
    assert_eq!((none.times.percentile(0.99), none.success_rate()), (None, 1.0));
}

#[test]
fn invalid_traffic_reports_are_rejected_or_clamped() {
    let good = proto::registry::v1::Traffic {
        service: "pay.shop".into(),
        classes: vec![1, 70_000],
        counts: vec![2, 3],
        ..Default::default()
    };
    let (callee, counts) = decode_report(&good).unwrap();
    assert_eq!(
        (counts.requests(), &*callee.region),
        (2, ""),
        "an out-of-range bucket is ignored"
    );
    let lie = proto::registry::v1::Traffic {
        failed: [("503".into(), u32::MAX), ("504".into(), 1)].into(),
        ..good.clone()
    };
    assert_eq!(
        decode_report(&lie).unwrap().1.failures(),
        2,
        "failures are capped at the request count"
    );
    let bad = |change: &dyn Fn(&mut proto::registry::v1::Traffic)| {
        let mut message = good.clone();
        change(&mut message);
        decode_report(&message).expect_err("it is refused").to_string()
    };
    assert!(bad(&|message| message.service = "pay".into()).starts_with("traffic.service"));
    assert!(bad(&|message| message.region = "E U".into()).starts_with("traffic.region"));
    assert!(bad(&|message| message.counts = vec![1]).starts_with("traffic.counts"));
    assert!(bad(&|message| message.failed = [("\n".into(), 1)].into()).starts_with("traffic.failed"));
}
