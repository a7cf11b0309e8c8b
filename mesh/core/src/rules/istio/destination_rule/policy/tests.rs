use serde_json::{Value, json};

use super::*;
use crate::rules::{DestinationRuleSpec, FindingSeverity, Spec, parse_object};

/// Parses a DestinationRule with this traffic policy. Returns the paths of its findings, prefixed with `-` for errors
/// and `+` for warnings.
fn read_spec(host: &str, policy: &Value) -> (Option<DestinationRuleSpec>, Vec<String>) {
    let object = json!({
        "apiVersion": "networking.istio.io/v1",
        "kind": "DestinationRule",
        "metadata": {"name": "pay", "namespace": "shop"},
        "spec": {"host": host, "trafficPolicy": policy},
    });
    let (read, findings) = parse_object(&object);
    let rule = read.map(|(_, rule)| match rule {
        Spec::Destinations(destinations) => *destinations,
        other => unreachable!("{other:?}"),
    });
    let text = |finding: &crate::rules::FieldFinding| {
        let sign = if finding.verdict == FindingSeverity::Refused {
            "-"
        } else {
            "+"
        };
        format!(
            "{sign}{}",
            finding
                .path
                .trim_start_matches("spec.trafficPolicy")
                .trim_start_matches('.')
        )
    };
    (rule, findings.iter().map(text).collect())
}

fn parse_policy(policy: &Value) -> TrafficPolicy {
    let (read, findings) = read_spec("pay", policy);
    read.unwrap_or_else(|| unreachable!("refused: {findings:?}"))
        .policies
        .merge_over(&TrafficPolicy::default(), 80)
}

#[test]
fn circuit_breaker_settings_are_parsed() {
    let breaker = json!({
        "connectionPool": {
            "tcp": {"maxConnections": 100},
            "http": {"http1MaxPendingRequests": 10, "http2MaxRequests": 100, "maxRequestsPerConnection": 2},
        },
        "outlierDetection": {
            "consecutiveErrors": 5, "interval": "30s", "baseEjectionTime": "30s", "maxEjectionPercent": 50, "minHealthPercent": 50,
        },
    });
    let read = parse_policy(&breaker);
    assert_eq!(
        read.pool,
        Some(ConnectionPoolSettings {
            connections_max: Some(100),
            waiting_max: Some(10),
            requests_max: Some(100),
            connection_requests_max: Some(2),
            ..ConnectionPoolSettings::default()
        })
    );
    let outliers = OutlierDetectionSettings {
        errors: Some(5),
        gateway_errors: Some(5),
        base: Duration::from_secs(30),
        is_base_rounded: false,
        share_max: Some(BasisPoints(5_000)),
        left_min: Some(BasisPoints(5_000)),
    };
    assert_eq!(read.outliers, Some(outliers));
    let (_, findings) = read_spec("pay", &breaker);
    assert_eq!(
        findings,
        [
            "+connectionPool.http.maxRequestsPerConnection",
            "+outlierDetection.consecutiveErrors",
        ]
    );
    let bare = parse_policy(&json!({"outlierDetection": {}}))
        .outliers
        .map(|outliers| (outliers.errors, outliers.gateway_errors));
    assert_eq!(bare, Some((Some(5), None)), "present without fields is on");
}

#[test]
fn each_field_is_supported_or_reported() {
    for (policy, expected) in [
        (json!({}), &["-"][..]),
        (json!({"connectionPool": {}}), &["-connectionPool"]),
        (
            json!({"portLevelSettings": [{"loadBalancer": {"simple": "RANDOM"}}]}),
            &["-portLevelSettings[0].port.number"],
        ),
        (
            json!({"connectionPool": {"tcp": {"maxConnections": -1}}}),
            &["-connectionPool.tcp.maxConnections"],
        ),
        (
            json!({"outlierDetection": {"maxEjectionPercent": 101}}),
            &["-outlierDetection.maxEjectionPercent"],
        ),
        (
            json!({"outlierDetection": {"consecutiveLocalOriginFailures": 3}}),
            &["-outlierDetection.consecutiveLocalOriginFailures"],
        ),
        (
            json!({"loadBalancer": {"consistentHash": {"httpCookie": {"ttl": "0s"}}}}),
            &["-loadBalancer.consistentHash.httpCookie.name"],
        ),
        (
            json!({"loadBalancer": {"consistentHash": {}}}),
            &["-loadBalancer.consistentHash"],
        ),
        (
            json!({"loadBalancer": {"localityLbSetting": {"distribute": [{"from": "a/*", "to": {"a/*": 80, "b/*": 10}}]}}}),
            &["-loadBalancer.localityLbSetting.distribute[0].to"],
        ),
        (
            json!({"loadBalancer": {"localityLbSetting": {"distribute": [], "failover": [{"from": "a", "to": "b"}]}}}),
            &["-loadBalancer.localityLbSetting.failover"],
        ),
        (json!({"tls": {"mode": "MUTUAL"}}), &["-tls", "+tls"]),
        (json!({"tls": {"mode": "DISABLE"}}), &["+tls"]),
        (json!({"tls": {"mode": "ISTIO_MUTUAL"}}), &[]),
        (
            json!({"loadBalancer": {"simple": "PASSTHROUGH"}}),
            &["+loadBalancer.simple"],
        ),
        (
            json!({"loadBalancer": {"simple": "FASTEST"}}),
            &["-loadBalancer.simple"],
        ),
        (
            json!({"loadBalancer": {"warmup": {"duration": "300s", "minimumPercent": 150.0}}}),
            &["-loadBalancer.warmup.minimumPercent"],
        ),
        (
            json!({"loadBalancer": {"warmup": {"minimumPercent": 10}}}),
            &["-loadBalancer.warmup.duration"],
        ),
        (
            json!({"loadBalancer": {"warmup": {"duration": "300s", "aggression": 0.3}}}),
            &["-loadBalancer.warmup.aggression"],
        ),
        (
            json!({"loadBalancer": {"warmup": {"duration": "300s", "aggression": 5.0}}}),
            &["+loadBalancer.warmup.aggression"],
        ),
        (
            json!({"connectionPool": {"http": {"http2KeepAlive": {"interval": "15s"}}}}),
            &["+connectionPool.http.http2KeepAlive"],
        ),
        (
            json!({"connectionPool": {"http": {"http1MaxPendingRequests": 1}}}),
            &["+connectionPool.http.http1MaxPendingRequests"],
        ),
        (json!({"retryBudget": {"percent": 20.0, "minRetryConcurrency": 5}}), &[]),
        (
            json!({"outlierDetection": {"consecutive5xxError": 1}}),
            &["-outlierDetection.consecutive5xxError"],
        ),
    ] {
        assert_eq!(read_spec("pay", &policy).1, expected, "{policy}");
    }
}

#[test]
fn tls_applies_only_to_external_hosts() {
    let simple = json!({"tls": {"mode": "SIMPLE", "sni": "api.example.com"}});
    let (outside, findings) = read_spec("api.example.com", &simple);
    assert_eq!(findings, [""; 0]);
    let tls = outside.and_then(|rule| rule.policies.all.tls);
    assert_eq!(tls.and_then(|tls| tls.server_name).as_deref(), Some("api.example.com"));
    let (_, findings) = read_spec("pay", &simple);
    assert_eq!((None, findings), (None::<()>, vec!["+tls".to_owned()]));
}

#[test]
fn port_policy_replaces_and_subset_policy_overrides() {
    let whole = json!({
        "loadBalancer": {"simple": "RANDOM"},
        "connectionPool": {"http": {"http2MaxRequests": 7}},
        "portLevelSettings": [{"port": {"number": 80}, "loadBalancer": {"simple": "ROUND_ROBIN"}}],
    });
    let policies = read_spec("pay", &whole).0.map(|rule| rule.policies).unwrap_or_default();
    let (on_80, on_81) = (
        policies.merge_over(&TrafficPolicy::default(), 80),
        policies.merge_over(&TrafficPolicy::default(), 81),
    );
    assert_eq!(
        (on_80.balance.map(|balance| balance.choice), on_80.pool),
        (Some(LbAlgorithm::RoundRobin), None)
    );
    assert_eq!(
        on_81.balance.clone().map(|balance| balance.choice),
        Some(LbAlgorithm::Random)
    );
    let subset = PortTrafficPolicies {
        all: TrafficPolicy {
            pool: Some(ConnectionPoolSettings::default()),
            ..TrafficPolicy::default()
        },
        ports: BTreeMap::new(),
        istio_mutual: BTreeMap::new(),
    };
    let both = subset.merge_over(&on_81, 81);
    assert_eq!(
        (both.balance, both.pool),
        (on_81.balance, Some(ConnectionPoolSettings::default()))
    );
}

#[test]
fn hedge_delay_is_duration_or_percentile() {
    assert_eq!(parse_hedge("50ms"), Some(HedgeDelay::After(Duration::from_millis(50))));
    assert_eq!(parse_hedge("p99.9"), Some(HedgeDelay::Share(BasisPoints(9_990))));
    for bad in ["p100", "p", "0s", "soon", ""] {
        assert_eq!(parse_hedge(bad), None, "{bad}");
    }
}

#[test]
fn ejection_time_is_rounded_up_to_the_interval() {
    for (interval, seconds) in [("0s", 30), ("10s", 30), ("20s", 40), ("1m", 60)] {
        let read = parse_policy(&json!({"outlierDetection": {"interval": interval}}));
        assert_eq!(read.outliers.map(|it| it.base.as_secs()), Some(seconds));
    }
}

#[test]
fn only_an_upgrade_to_http2_warns() {
    for (value, warnings) in [("DEFAULT", 0), ("DO_NOT_UPGRADE", 0), ("UPGRADE", 1)] {
        let policy = json!({"connectionPool": {"http": {"h2UpgradePolicy": value}}});
        assert_eq!(read_spec("pay", &policy).1.len(), warnings);
    }
}
