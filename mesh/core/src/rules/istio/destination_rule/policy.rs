//! Parses Istio's `trafficPolicy`. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::locality;
use crate::{
    model::ObjectId,
    rules::{
        BasisPoints, ClientTlsSettings, ConnectionPoolSettings, ConsistentHashKey, HedgeDelay, LbAlgorithm,
        LoadBalancerSettings, ObjectMetadata, OutlierDetectionSettings, PortTrafficPolicies, RetryBudgetSettings,
        RuleHost, SpecField, TlsCredential, TrafficPolicy, field::parse_go_duration, routing::fields::read_percent,
    },
};

/// Annotation that enables hedging of read requests after a duration, or a latency percentile such as `p95`.
pub(super) const HEDGE_ANNOTATION: &str = "isthmus.dev/hedge";
/// Istio's default for `consecutive5xxErrors`.
const ERRORS_DEFAULT: u32 = 5;
const EJECTION_TIME_DEFAULT: Duration = Duration::from_secs(30);
const RETRIES_DEFAULT: u32 = 3;
/// `maxRequestsPerConnection` below this gets a warning, because handshakes become costly.
const CONNECTION_REQUESTS_WARN_BELOW: u32 = 100;

/// Reads the policy of a host or subset.
pub(super) fn read_traffic_policy(
    field: &SpecField<'_>,
    host: Option<&RuleHost>,
    metadata: &ObjectMetadata,
) -> PortTrafficPolicies {
    field.reject_if_empty("is empty; remove it, or set a traffic policy");
    let text = "is not supported: endpoints are reached directly or through mesh gateways";
    field.warn_keys(&["tunnel", "proxyProtocol"], text);
    let is_istio_mutual = |policy: &SpecField<'_>| {
        let mode = policy.peek()?.pointer("/tls/mode")?;
        Some(mode == "ISTIO_MUTUAL")
    };
    let mut ports = BTreeMap::new();
    let mut istio_mutual = BTreeMap::from_iter(is_istio_mutual(field).map(|is_set| (None, is_set)));
    for item in field.get("portLevelSettings").items() {
        let (number, own) = (
            item.get("port").get("number"),
            read_policy_blocks(&item, host, metadata),
        );
        match number.integer() {
            Some(port) if port > 0 => {
                istio_mutual.insert(Some(port), is_istio_mutual(&item).unwrap_or(false));
                if ports.insert(port, own).is_some() {
                    number.reject(format!("{port} is listed twice"));
                }
            }
            _ if number.is_some() => number.reject("is not a port from 1 to 65535"),
            _ => number.reject("is missing; these settings are for one port"),
        }
    }
    PortTrafficPolicies {
        all: read_policy_blocks(field, host, metadata),
        ports,
        istio_mutual,
    }
}

/// Parses the settings that a policy and its `portLevelSettings` have in common.
fn read_policy_blocks(field: &SpecField<'_>, host: Option<&RuleHost>, metadata: &ObjectMetadata) -> TrafficPolicy {
    TrafficPolicy {
        balance: field.get("loadBalancer").optional(read_load_balancer),
        pool: field.get("connectionPool").optional(read_connection_pool),
        outliers: field.get("outlierDetection").optional(read_outlier_detection),
        tls: field
            .get("tls")
            .present()
            .and_then(|field| read_tls(&field, host, metadata)),
        budget: field.get("retryBudget").optional(read_retry_budget),
        ..TrafficPolicy::default()
    }
}

fn read_load_balancer(field: &SpecField<'_>) -> LoadBalancerSettings {
    let locality = field
        .get("localityLbSetting")
        .optional(locality::read_locality_settings);
    let zone_aware = field.get("zoneAwareLbSetting");
    if locality.is_some() {
        zone_aware.warn_if_present("has no effect with localityLbSetting; choose one");
    }
    let locality = locality.or_else(|| zone_aware.optional(locality::read_zone_aware_settings));
    field
        .get("dynamicSubset")
        .warn_if_present("is not supported: name subsets here, and let a VirtualService choose between them");
    let (simple, hash) = (field.get("simple"), field.get("consistentHash"));
    hash.reject_if_combined(&simple);
    let named = match simple.text() {
        None | Some("UNSPECIFIED" | "LEAST_REQUEST" | "LEAST_CONN") => LbAlgorithm::LeastRequest,
        Some("ROUND_ROBIN") => LbAlgorithm::RoundRobin,
        Some("RANDOM") => LbAlgorithm::Random,
        Some("PASSTHROUGH") => {
            simple.warn("is not supported: LEAST_REQUEST is used instead");
            LbAlgorithm::LeastRequest
        }
        Some(other) => {
            simple.reject(format!(
                "{other:?} is unknown; write LEAST_REQUEST, ROUND_ROBIN or RANDOM"
            ));
            LbAlgorithm::LeastRequest
        }
    };
    let (warmup, old) = (field.get("warmup"), field.get("warmupDurationSecs"));
    let minimum = warmup.get("minimumPercent");
    match minimum.number() {
        Some(number) if !(0.0..=100.0).contains(&number) => minimum.reject("is not a percentage from 0 to 100"),
        Some(number) if (number - 10.0).abs() > f64::EPSILON => {
            minimum.warn_keep_checking("is always 10: a new endpoint begins with a tenth of its share");
        }
        _ => {}
    }
    let aggression = warmup.get("aggression");
    match aggression.number() {
        Some(number) if number < 1.0 => aggression.reject("is less than 1"),
        Some(number) if number > 1.0 => {
            aggression.warn_keep_checking("is always 1: the share of a new endpoint grows evenly")
        }
        _ => {}
    }
    if warmup.is_some() {
        warmup.get("duration").reject_if_absent("is missing");
    }
    let key = hash.optional(read_consistent_hash).flatten();
    LoadBalancerSettings {
        choice: key.map_or(named, LbAlgorithm::Hash),
        warmup: warmup.get("duration").duration().or_else(|| old.duration()),
        locality: locality.map(Arc::new),
    }
}

fn read_consistent_hash(field: &SpecField<'_>) -> Option<ConsistentHashKey> {
    let text = "is not needed: each endpoint's rank for a key is computed, without a table";
    field.warn_keys(&["minimumRingSize", "ringHash", "maglev"], text);
    let (header, cookie) = (field.get("httpHeaderName"), field.get("httpCookie"));
    let (source, query) = (field.get("useSourceIp"), field.get("httpQueryParameterName"));
    let named = [header.is_some(), cookie.is_some(), source.flag(), query.is_some()];
    match named.into_iter().filter(|is_named| *is_named).count() {
        1 => {}
        0 if source.is_some() => source.warn("is false, so nothing is hashed: LEAST_REQUEST is used instead"),
        0 => field.reject("names no key; give it httpHeaderName, httpCookie, useSourceIp or httpQueryParameterName"),
        _ => field.reject("names several keys; choose one"),
    }
    if header.is_some() {
        return header.parse().map(ConsistentHashKey::Header);
    }
    if query.is_some() {
        return query.text().map(|name| ConsistentHashKey::Query(name.into()));
    }
    if cookie.is_some() {
        let name = cookie.get("name");
        let is_name_byte = |byte: u8| byte.is_ascii_graphic() && !b";=,\"".contains(&byte);
        let is_name = |name: &str| !name.is_empty() && name.bytes().all(is_name_byte);
        if !name.text().is_some_and(is_name) {
            name.reject("is missing, or is not a valid cookie name");
        }
        cookie
            .get("attributes")
            .warn_if_present("is not supported: only the cookie's path and ttl are set");
        let path = cookie.get("path").text().unwrap_or_default();
        if path.bytes().any(|byte| !byte.is_ascii_graphic() || byte == b';') {
            cookie.get("path").reject("is not a valid cookie path");
        }
        let ttl = cookie.get("ttl").duration();
        return Some(ConsistentHashKey::Cookie {
            name: name.text()?.into(),
            path: path.into(),
            ttl,
        });
    }
    source.flag().then_some(ConsistentHashKey::Source)
}

fn read_connection_pool(field: &SpecField<'_>) -> ConnectionPoolSettings {
    let (tcp, http) = (field.get("tcp"), field.get("http"));
    if !tcp.is_some() && !http.is_some() {
        field.reject("is empty; remove it, or give it tcp or http");
    }
    let set_by = |key| format!("is set by the proxy's `outbound.{key}`");
    let probed = "is not needed: idle connections are always probed";
    let by_port = "is not needed: requests reach an application in the protocol of its port";
    tcp.get("idleTimeout").warn_if_present(&set_by("pool_idle"));
    tcp.get("maxConnectionDuration").warn_if_present(&set_by("pool_age"));
    tcp.get("tcpKeepalive").warn_if_present(probed);
    http.get("idleTimeout").warn_if_present(&set_by("pool_idle"));
    let upgrade = http.get("h2UpgradePolicy");
    if upgrade
        .raw()
        .is_some_and(|it| !matches!(it.as_str(), Some("DEFAULT" | "DO_NOT_UPGRADE")))
    {
        upgrade.warn("has no effect: requests reach an application in the protocol of its port; declare it as HTTP/2");
    }
    http.get("useClientProtocol").warn_if_present(by_port);
    http.get("http2KeepAlive").warn_if_present(probed);
    http.get("maxConcurrentStreams")
        .warn_if_present(&set_by("pool_streams"));
    // As in Istio, 0 is no limit.
    let limit = |block: &SpecField<'_>, key| block.get(key).integer().filter(|limit: &u32| *limit > 0);
    let pool = ConnectionPoolSettings {
        connections_max: limit(&tcp, "maxConnections"),
        waiting_max: limit(&http, "http1MaxPendingRequests"),
        requests_max: limit(&http, "http2MaxRequests"),
        retries_max: limit(&http, "maxRetries"),
        connection_requests_max: limit(&http, "maxRequestsPerConnection"),
        connect_timeout: tcp.get("connectTimeout").duration().filter(|limit| !limit.is_zero()),
    };
    if pool.waiting_max.is_some() && pool.connections_max.is_none() {
        http.get("http1MaxPendingRequests")
            .warn_keep_checking("does nothing without tcp.maxConnections: no request has to wait");
    }
    if let Some(..CONNECTION_REQUESTS_WARN_BELOW) = pool.connection_requests_max {
        let text = "costs a TLS handshake each time; leave it out, or give it 100 or more";
        http.get("maxRequestsPerConnection").warn_keep_checking(text);
    }
    pool
}

fn read_outlier_detection(field: &SpecField<'_>) -> OutlierDetectionSettings {
    let old = field.get("consecutiveErrors");
    let split = field.get("splitExternalLocalOriginErrors");
    let local = field.get("consecutiveLocalOriginFailures");
    if local.is_some() && !split.flag() {
        local.reject("needs splitExternalLocalOriginErrors: true");
    } else {
        local.warn_if_present("is not needed: a connect failure ejects an endpoint immediately if there are others");
    }
    if old.is_some() {
        old.warn_keep_checking("is deprecated and treated as consecutiveGatewayErrors; write that instead");
    }
    field.warn_keys(
        &["outlierDetectionHttpErrorCodes"],
        "has no effect: every 5xx status counts as an error",
    );
    let percent = |key| read_percent(&field.get(key));
    let consecutive = |key| field.get(key).integer::<u32>();
    let errors = consecutive("consecutive5xxErrors").unwrap_or(ERRORS_DEFAULT);
    let gateway_errors = consecutive("consecutiveGatewayErrors").or_else(|| old.integer());
    let written = field
        .get("baseEjectionTime")
        .duration()
        .unwrap_or(EJECTION_TIME_DEFAULT);
    // Envoy ends ejections only once in each interval.
    let interval_ms = field.get("interval").duration().unwrap_or_default().as_millis().max(1);
    let base = Duration::from_millis(written.as_millis().next_multiple_of(interval_ms) as u64);
    OutlierDetectionSettings {
        errors: Some(errors).filter(|errors| *errors > 0),
        gateway_errors: gateway_errors.filter(|errors| *errors > 0),
        base,
        is_base_rounded: base != written,
        // As in Istio, 0 means unset.
        share_max: percent("maxEjectionPercent").filter(|share| share.0 > 0),
        left_min: percent("minHealthPercent").filter(|share| share.0 > 0),
    }
}

fn read_retry_budget(field: &SpecField<'_>) -> RetryBudgetSettings {
    field.warn_keys(
        &["budgetInterval"],
        "has no effect: the budget is a share of the requests in flight",
    );
    RetryBudgetSettings {
        share: read_percent(&field.get("percent")).unwrap_or(BasisPoints(2_000)),
        floor: field.get("minRetryConcurrency").integer().unwrap_or(RETRIES_DEFAULT),
    }
}

fn read_tls(field: &SpecField<'_>, host: Option<&RuleHost>, metadata: &ObjectMetadata) -> Option<ClientTlsSettings> {
    let mode = field.get("mode");
    let file = |key| field.get(key).text().map(Box::from);
    let client = file("clientCertificate").zip(file("privateKey"));
    if mode.text() == Some("MUTUAL") && client.is_none() && !field.get("credentialName").is_some() {
        field.reject("is MUTUAL without clientCertificate and privateKey");
    }
    match mode.text() {
        None | Some("DISABLE" | "SIMPLE" | "MUTUAL" | "ISTIO_MUTUAL") => {}
        Some(other) => mode.reject(format!(
            "{other:?} is unknown; write DISABLE, SIMPLE, MUTUAL or ISTIO_MUTUAL"
        )),
    }
    let is_external = host.is_some_and(RuleHost::is_external);
    if mode.text() == Some("ISTIO_MUTUAL") {
        return read_istio_mutual(field, is_external);
    }
    // A two-label name such as `example.com` may be an external host, or the service `example` in the namespace `com`.
    if !is_external && !field.get("credentialName").is_some() {
        field.warn(
            "is only for hosts outside the mesh and, except for MUTUAL, endpoints without a proxy: proxies always use \
             mutual TLS with mesh identities between each other",
        );
    }
    if !matches!(mode.text()?, "SIMPLE" | "MUTUAL") {
        return None;
    }
    let skip_verify = field.get("insecureSkipVerify");
    if skip_verify.flag() {
        skip_verify.warn("has no effect: server certificates are always verified; set caCertificates");
    }
    let mut unsupported = field.get("caCrl").present().map(|given| {
        given.warn("is not supported, so connections to servers without a proxy fail; use ca.crl in a Secret");
        "caCrl"
    });
    let name = field.get("credentialName");
    let secret = name.text().filter(|it| ObjectId::check_name(it).is_ok());
    if secret.is_some() {
        let text = "has no effect, because the Secret takes precedence";
        field.warn_keys(&["caCertificates", "clientCertificate", "privateKey"], text);
    } else if name.is_some() {
        name.warn("is not the name of a Secret, so connections to servers without a proxy fail");
        unsupported = Some("credentialName");
    }
    Some(ClientTlsSettings {
        unsupported,
        uses_mesh_identity: false,
        credential: secret.map(|secret| {
            Box::new(TlsCredential {
                secret: secret.into(),
                is_mutual: mode.text() == Some("MUTUAL"),
                rule_namespace: metadata.namespace.clone(),
                rule_name: metadata.name.clone(),
                rule_host: host.map(ToString::to_string),
            })
        }),
        subject_alt_names: field
            .get("subjectAltNames")
            .read_items(|name| name.text().map(Box::from)),
        roots: file("caCertificates"),
        client: client.filter(|_| secret.is_none()),
        server_name: field.get("sni").text().map(Into::into),
    })
}

fn read_istio_mutual(field: &SpecField<'_>, is_external: bool) -> Option<ClientTlsSettings> {
    let keys = [
        "caCertificates",
        "caCrl",
        "clientCertificate",
        "credentialName",
        "insecureSkipVerify",
        "privateKey",
        "subjectAltNames",
    ];
    let text = "has no effect with ISTIO_MUTUAL: proxies verify each other's mesh identities";
    field.warn_keys(&keys, text);
    // Stored objects may have a value of any type here.
    let sni = field.get("sni");
    let server_name = sni
        .raw()
        .and_then(|it| it.as_str())
        .filter(|it| !it.is_empty() && !is_external);
    if server_name.is_none() {
        sni.warn_if_present(text);
    }
    field.ignore(&[]);
    if is_external {
        field
            .get("mode")
            .warn("needs a mesh workload as the server, so connections fail; write SIMPLE or MUTUAL");
    }
    (is_external || server_name.is_some()).then(|| ClientTlsSettings {
        // Also for `example.com`, which parses as a service.
        unsupported: Some("mode: ISTIO_MUTUAL"),
        uses_mesh_identity: !is_external,
        server_name: server_name.map(Box::from),
        ..ClientTlsSettings::default()
    })
}

/// Parses the value of the hedging annotation.
pub(super) fn parse_hedge(text: &str) -> Option<HedgeDelay> {
    if let Some(percentile) = text.strip_prefix('p') {
        let percentile = percentile
            .parse::<f64>()
            .ok()
            .filter(|value| (50.0..100.0).contains(value))?;
        return Some(HedgeDelay::Share(BasisPoints((percentile * 100.0).round() as u32)));
    }
    let after = parse_go_duration(text)?;
    (!after.is_zero()).then_some(HedgeDelay::After(after))
}

#[cfg(test)]
mod tests;
