//! A sample report for tests.

use mesh::codes::VerdictCause;
use proto::admin::v1 as pb;

const STARTED_AT_MS: i64 = 1_800_000_000_000;

/// An evacuation of `eu` that breached its guard after three seconds.
pub(super) fn build_failed_run() -> pb::DrillRun {
    let scope = pb::EndpointScope {
        region: "eu".into(),
        ..pb::EndpointScope::default()
    };
    let event = |after_ms, text: &str| pb::DrillEvent {
        at_ms: STARTED_AT_MS + after_ms,
        text: text.into(),
    };
    pb::DrillRun {
        id: "d1".into(),
        spec: Some(pb::DrillSpec {
            evacuate: Some(pb::Evacuation {
                scope: Some(scope),
                ..pb::Evacuation::default()
            }),
            for_seconds: 60,
            ..pb::DrillSpec::default()
        }),
        origin: "eu".into(),
        outcome: "FAILED".into(),
        verdict: Some(pb::DrillVerdict {
            service: "pay.shop".into(),
            guard: "--min-success 99".into(),
            ..super::build_verdict(
                VerdictCause::Breach,
                "pay.shop violated the guard --min-success 99: 15 of 105 requests failed",
            )
        }),
        started_at_ms: STARTED_AT_MS,
        ends_at_ms: STARTED_AT_MS + 60_000,
        ended_at_ms: STARTED_AT_MS + 3_000,
        percent: 100,
        measurements: Some(build_measurements()),
        timeline: vec![event(0, "started"), event(3_000, "traffic returned")],
        prediction: Some(build_prediction()),
        ..pb::DrillRun::default()
    }
}

fn build_load(requests_per_second: f64, percent: f64) -> pb::PredictedLoad {
    pb::PredictedLoad {
        region: "us".into(),
        requests_per_second,
        percent,
        capacity_rps: Some(40.0),
        ..pb::PredictedLoad::default()
    }
}

fn build_measurements() -> pb::DrillMeasurements {
    let outcomes = Some(pb::RequestOutcomes {
        succeeded: 90,
        errors: 4,
        denied: 6,
        waiting: 5,
        ..pb::RequestOutcomes::default()
    });
    let sample = |at_ms, region: &str, p99_ms| pb::DrillSample {
        at_ms,
        regions: [(region.to_owned(), 40.0)].into(),
        p99_ms,
        ..pb::DrillSample::default()
    };
    pb::DrillMeasurements {
        outcomes,
        failed: [("500".into(), 4), ("denied".into(), 6)].into(),
        regions: [("eu".into(), 20), ("us".into(), 80)].into(),
        p99_ms: Some(46.0),
        moved_percent: Some(80.0),
        shift_ms: Some(1_200),
        services: vec![pb::DrillService {
            service: "pay.shop".into(),
            outcomes,
            p99_ms: Some(46.0),
            moved_percent: Some(80.0),
            regions: vec![build_load(48.0, 80.0)],
            ..pb::DrillService::default()
        }],
        guards: vec![pb::DrillGuardStatus {
            name: "--min-success 99".into(),
            state: "breached".into(),
            ..pb::DrillGuardStatus::default()
        }],
        series: vec![
            sample(1_000, "eu", Some(5.0)),
            sample(2_000, "us", None),
            sample(3_000, "us", Some(46.0)),
        ],
        missing: vec!["the clients of ap".into()],
        ..pb::DrillMeasurements::default()
    }
}

fn build_prediction() -> pb::Prediction {
    let problem = pb::PredictedProblem {
        cause: "overloaded".into(),
        text: "us would be overloaded".into(),
        blocks: true,
        ..pb::PredictedProblem::default()
    };
    pb::Prediction {
        services: vec![pb::ServicePrediction {
            service: "pay.shop".into(),
            requests_per_second: 60.0,
            regions: vec![build_load(60.0, 100.0)],
            problems: vec![problem],
            ..pb::ServicePrediction::default()
        }],
        ..pb::Prediction::default()
    }
}
