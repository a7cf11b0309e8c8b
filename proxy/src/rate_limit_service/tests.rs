use std::{sync::Arc, time::Duration};

use mesh::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, ObjectId, Timestamp, View},
    ops::{ConfigSection, MetricsRegistry},
};
use proto::registry::v1 as pb;
use serde_json::json;
use tonic::Code;

use super::{
    RateLimitService,
    messages::{CODE_OK, RateLimitRequest, RequestDescriptor, RequestEntry, UnitLimit, decode_request, encode_frame},
    read_listen_address,
};

const LIMITS: &str = "\
domain: edge
descriptors:
- {key: user, rate_limit: {name: users, unit: minute, requests_per_unit: 3}}
- {key: user, value: 'bot-*', rate_limit: {unit: minute, requests_per_unit: 1}}
- {key: user, value: bot-ours, rate_limit: {unlimited: true}}
- {key: user, value: guest}
- {key: user, value: banned, rate_limit: {unit: second, requests_per_unit: 0}}
- {key: path, value: '/a/*/b/*/c', share_threshold: true, rate_limit: {unit: hour, requests_per_unit: 2}}
- {key: trial, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 1}}
- {key: tokens, rate_limit: {unit: minute, requests_per_unit: 60}}
- key: plan
  value: paid
  descriptors:
  - {key: user, rate_limit: {unit: minute, requests_per_unit: 5, replaces: [{name: users}]}}
";

/// A service in the namespace `shop`.
struct Fixture {
    service: RateLimitService,
    view: View,
    metrics: MetricsRegistry,
}

impl Fixture {
    fn with_limits_in(namespace: &str) -> Self {
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "limits", "namespace": namespace}, "data": {"edge.yaml": LIMITS}});
        let empty = pb::Update {
            region: "eu".into(),
            held: Some(pb::Held::default()),
            ..Default::default()
        };
        let mut update = CatalogUpdate::try_from(empty).unwrap();
        update.upserts.push(CatalogResource::Object(ConfigObject {
            id: ObjectId::new("ConfigMap", namespace.parse().unwrap(), "limits", "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }));
        let metrics = MetricsRegistry::default();
        Self {
            service: RateLimitService::new("shop".parse().unwrap(), Arc::default(), &metrics),
            view: View::default().with_update(update),
            metrics,
        }
    }

    /// Makes ten calls and returns how many were admitted.
    fn count_admitted(&self, request: &RateLimitRequest) -> usize {
        let request = decode_request(&encode_frame(request)).unwrap();
        let responses = (0..10).map(|_| self.service.decide(&self.view, &request).unwrap());
        responses.filter(|it| it.overall_code == CODE_OK).count()
    }

    fn assert_metric(&self, line: &str) {
        let text = self.metrics.render();
        assert!(text.contains(&format!("{line}\n")), "{text}");
    }
}

/// Spaces separate descriptors, and commas their entries.
fn build_request(descriptors: &str) -> RateLimitRequest {
    let build_entry = |text: &str| {
        let (key, value) = text.split_once('=').unwrap();
        RequestEntry {
            key: key.into(),
            value: value.into(),
        }
    };
    let descriptors = descriptors.split_whitespace().map(|text| RequestDescriptor {
        entries: text.split(',').map(build_entry).collect(),
        ..RequestDescriptor::default()
    });
    RateLimitRequest {
        domain: "edge".into(),
        descriptors: descriptors.collect(),
        hits_addend: 0,
    }
}

fn build_limit(requests_per_unit: u32, unit: i32, name: &str) -> Option<UnitLimit> {
    let name = name.to_owned();
    Some(UnitLimit {
        requests_per_unit,
        unit,
        name,
    })
}

#[tokio::test(start_paused = true)]
async fn descriptors_select_limits_and_counters() {
    let fixture = Fixture::with_limits_in("shop");
    for (descriptors, expected) in [
        ("user=a", 3),
        ("user=b", 3),
        ("user=a", 0),
        ("user=bot-1", 1),
        ("user=bot-2", 1),
        ("user=bot-ours", 10),
        ("user=guest", 10),
        ("user=banned", 0),
        ("user=a,deeper=1", 10),
        ("plan=paid", 10),
        ("plan=free,user=a", 10),
        ("user=a plan=paid,user=a", 5),
        ("path=/a/1/b/2/c", 2),
        ("path=/a/3/b/4/c", 0),
        ("path=/a/1/b/c", 10),
        ("user=banned user=c", 0),
        ("user=c", 0),
        ("trial=1", 10),
    ] {
        assert_eq!(
            fixture.count_admitted(&build_request(descriptors)),
            expected,
            "{descriptors}"
        );
    }
    fixture.assert_metric(r#"descriptor="trial",result="would-limit"} 9"#);
    fixture.assert_metric(r#"descriptor="plan_paid.user",result="over-limit"} 5"#);
    let mut binary = build_request("user=");
    binary.descriptors[0].entries[0].value = vec![0xff];
    assert_eq!(fixture.count_admitted(&binary), 3);
}

#[tokio::test(start_paused = true)]
async fn statuses_give_the_limit_the_remainder_and_the_reset() {
    let (fixture, request) = (Fixture::with_limits_in("shop"), build_request("other=1 user=a"));
    for expected in [(1, 2, Some(20)), (1, 1, Some(40)), (1, 0, Some(60)), (2, 0, Some(20))] {
        let statuses = fixture.service.decide(&fixture.view, &request).unwrap().statuses;
        let (other, user) = (&statuses[0], &statuses[1]);
        assert_eq!((other.code, &other.current_limit), (CODE_OK, &None));
        assert_eq!((user.code, user.limit_remaining, user.seconds_until_reset), expected);
        assert_eq!(user.current_limit, build_limit(3, 2, "users"));
    }
}

#[tokio::test(start_paused = true)]
async fn hits_beyond_the_remainder_are_paid_back() {
    let (fixture, mut request) = (Fixture::with_limits_in("shop"), build_request("tokens=a"));
    request.hits_addend = 25;
    for (pause, own_hits, expected) in [
        (0, Some(0), 10),
        (0, None, 3),
        (15, Some(0), 0),
        (2, Some(1), 2),
        (60, Some(u64::MAX), 0),
        (3, Some(1), 3),
    ] {
        tokio::time::advance(Duration::from_secs(pause)).await;
        request.descriptors[0].hits_addend = own_hits;
        assert_eq!(fixture.count_admitted(&request), expected, "{pause} {own_hits:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn override_replaces_the_configured_limit() {
    let mut request = build_request("user=a");
    request.descriptors[0].limit = build_limit(7, 3, "");
    assert_eq!(Fixture::with_limits_in("shop").count_admitted(&request), 7);
}

#[tokio::test(start_paused = true)]
async fn unsupported_call_fails_and_counts_nothing() {
    let fixture = Fixture::with_limits_in("shop");
    let [mut monthly, mut refund] = ["user=a user=b"; 2].map(build_request);
    monthly.descriptors[1].limit = build_limit(7, 5, "");
    refund.descriptors[1].is_negative_hits = true;
    for request in [monthly, refund, build_request("")] {
        let error = fixture.service.decide(&fixture.view, &request).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }
    let request = build_request("user=a");
    let early = fixture.service.decide(&View::default(), &request).unwrap_err();
    assert_eq!(early.code(), Code::Unavailable);
    assert_eq!(fixture.count_admitted(&request), 3);
}

#[tokio::test]
async fn domain_of_another_namespace_is_unknown() {
    let fixture = Fixture::with_limits_in("blog");
    assert_eq!(fixture.count_admitted(&build_request("user=banned")), 10);
    fixture.assert_metric(r#"calls_total{result="unknown-domain"} 10"#);
}

#[test]
fn service_is_off_by_default_and_only_on_loopback() {
    for (text, expected) in [
        ("", Some(None)),
        ("[rate_limit_service]", Some(Some(15081))),
        ("rate_limit_service.enabled = false", Some(None)),
        ("rate_limit_service.listen = '[::1]:8081'", Some(Some(8081))),
        ("rate_limit_service.listen = '0.0.0.0:8081'", None),
    ] {
        let file = ConfigSection::parse(text).unwrap();
        let port = read_listen_address(&file).map(|address| address.port());
        assert_eq!(file.finish().ok().map(|()| port), expected, "{text}");
    }
}
