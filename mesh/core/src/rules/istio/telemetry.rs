//! Telemetry: a workload's tracing, access logging and Istio metrics. Unset fields fall back to the proxy's
//! configuration. Deterministic, no I/O.

pub(crate) mod reporting;

use http::{HeaderName, Uri};

use crate::rules::{
    ObjectMetadata, SpecField,
    access::{is_root_namespace, read_selector},
};

pub use self::reporting::{
    AccessLogFilter, IstioMetric, ReporterSide, ReportingSettings, SpanTagSource, TelemetrySpec,
};

#[doc(hidden)]
pub use crate::compat::rules_istio_telemetry::*;

/// Annotation with the trace collector's address. Istio configures providers in its mesh config, which Isthmus does not
/// have.
const COLLECTOR_ANNOTATION: &str = "isthmus.dev/collector";
const LOG_COLLECTOR_ANNOTATION: &str = "isthmus.dev/log-collector";
/// Where Istio's Zipkin add-on receives spans.
const ZIPKIN_ADDON: &str = "http://zipkin.istio-system:9411/api/v2/spans";
/// Where Istio's Jaeger add-on receives OTLP.
const JAEGER_ADDON: &str = "http://jaeger-collector.istio-system:4317";
/// Maximum custom tags, since every span carries all of them.
const TAGS_MAX: usize = 32;
const TAG_NAME_BYTES_MAX: usize = 128;

/// Parses a Telemetry object. Returns `None` if it applies to no proxy.
pub(in crate::rules) fn read_telemetry(object: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<TelemetrySpec> {
    let spec = object.get("spec");
    if let Some(targets) = spec
        .get("targetRefs")
        .present()
        .or_else(|| spec.get("targetRef").present())
    {
        targets.warn("is not supported, so the object has no effect; choose proxies by selector.matchLabels");
        spec.mark_all_read();
        return None;
    }
    let selector = read_selector(&spec);
    let annotations = object.get("metadata").get("annotations");
    let mut read = TelemetrySpec {
        selector,
        collector: read_collector(&annotations.get(COLLECTOR_ANNOTATION), metadata, parse_collector_uri),
        log_collector: read_collector(
            &annotations.get(LOG_COLLECTOR_ANNOTATION),
            metadata,
            parse_log_collector_uri,
        ),
        ..TelemetrySpec::default()
    };
    for item in spec.get("tracing").items() {
        let providers = read_providers(&item);
        let addons = [("zipkin", ZIPKIN_ADDON), ("jaeger", JAEGER_ADDON)];
        if let Some((_, addon)) = addons.into_iter().find(|(name, _)| providers.contains(name))
            && read.collector.is_none()
            && read.selector.is_empty()
            && is_root_namespace(&metadata.namespace)
        {
            read.collector = Some(Uri::from_static(addon));
            item.get("providers").warn_keep_checking(format!(
                "sends spans to {addon}; for another address, set the annotation {COLLECTOR_ANNOTATION}"
            ));
        }
        if item.get("providers").is_some() && read.collector.is_none() {
            item.get("providers").warn_keep_checking(format!(
                "is not looked up: spans go to telemetry.traces of each proxy, or to the annotation {COLLECTOR_ANNOTATION} of the Telemetry in isthmus-system"
            ));
        }
        read.merge(read_reporter_sides(&item), &read_tracing(&item));
    }
    for item in spec.get("accessLogging").items() {
        read_providers(&item);
        read.merge(read_reporter_sides(&item), &read_logging(&item));
    }
    for item in spec.get("metrics").items() {
        read_providers(&item);
        let interval = item.get("reportingInterval");
        if interval.duration().is_some() {
            interval.warn_keep_checking("has no effect: metrics are always up to date");
        }
        for change in item.get("overrides").items() {
            read.merge(read_reporter_sides(&change), &read_metrics_override(&change));
        }
    }
    Some(read)
}

/// Parses a collector's address. Its path and port select the protocol: OTLP over gRPC or HTTP, or Zipkin.
///
/// # Errors
/// Fails with a description of the expected format.
pub fn parse_collector_uri(text: &str) -> Result<Uri, String> {
    let is_good = |uri: &Uri| {
        matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some_and(|host| !host.is_empty())
    };
    let uri = text.parse().ok().filter(is_good);
    uri.ok_or_else(|| {
        format!(
            "{text:?} is not of the form http://host:4317 (OTLP/gRPC), http://host:4318/v1/traces (OTLP/HTTP) or \
             http://host:9411/api/v2/spans (Zipkin)"
        )
    })
}

#[doc(hidden)]
pub fn parse_log_collector_uri(text: &str) -> Result<Uri, String> {
    let forms = "http://host:4317 (OTLP/gRPC) or http://host:4318/v1/logs (OTLP/HTTP)";
    parse_collector_uri(text).map_err(|_| format!("{text:?} is not of the form {forms}"))
}

/// Parses a collector annotation. Only root namespaces may set it, because proxies connect to it regardless of any
/// EgressPolicy.
fn read_collector(
    field: &SpecField<'_>,
    metadata: &ObjectMetadata,
    parse: fn(&str) -> Result<Uri, String>,
) -> Option<Uri> {
    let text = field.text()?;
    if !is_root_namespace(&metadata.namespace) {
        field.reject("applies to the whole region; put it on the Telemetry in isthmus-system");
    }
    field.ok_or_reject(parse(text))
}

fn read_reporter_sides(item: &SpecField<'_>) -> &'static [ReporterSide] {
    let mode = item.get("match").get("mode");
    match mode.one_of(&["CLIENT_AND_SERVER", "CLIENT", "SERVER"]) {
        Some("CLIENT") => &[ReporterSide::Client],
        Some("SERVER") => &[ReporterSide::Server],
        _ => &ReporterSide::BOTH,
    }
}

/// Validates the providers and returns their names.
fn read_providers<'a>(item: &SpecField<'a>) -> Vec<&'a str> {
    item.get("providers").read_items(|provider| {
        let name = provider.get("name").required();
        if name.text() == Some("") {
            name.reject("is empty; name a provider, or leave the list out");
        }
        name.text()
    })
}

fn read_tracing(item: &SpecField<'_>) -> ReportingSettings {
    let keys = [
        "useRequestIdForTraceSampling",
        "enableIstioTags",
        "disableContextPropagation",
    ];
    let text =
        "has no effect: requests are sampled by their id, spans have their usual tags, and headers are passed on";
    item.warn_keys(&keys, text);
    let share = item.get("randomSamplingPercentage");
    let percent = share.number();
    if percent.is_some_and(|percent| !(0.0..=100.0).contains(&percent)) {
        share.reject("is not a percentage from 0 to 100");
    }
    let tags = item.get("customTags").present().map(|tags| {
        let entries = tags.entries();
        if entries.len() > TAGS_MAX {
            tags.reject(format!("has {} tags; at most {TAGS_MAX} are allowed", entries.len()));
        }
        if entries.iter().any(|(name, _)| name.len() > TAG_NAME_BYTES_MAX) {
            tags.reject(format!(
                "has a name of more than {TAG_NAME_BYTES_MAX} bytes; shorten it"
            ));
        }
        let read = |(name, tag): &(&str, SpecField<'_>)| Some(((*name).into(), read_tag(tag)?));
        entries.iter().filter_map(read).collect()
    });
    ReportingSettings {
        sampling: percent,
        has_spans: item.get("disableSpanReporting").present().map(|off| !off.flag()),
        tags,
        ..ReportingSettings::default()
    }
}

fn read_tag(tag: &SpecField<'_>) -> Option<SpanTagSource> {
    let sources = [
        ("literal", "value"),
        ("environment", "name"),
        ("header", "name"),
        ("formatter", "value"),
    ];
    let mut given = sources.to_vec();
    given.retain(|(source, _)| tag.get(source).is_some());
    let [(source, key)] = given.as_slice() else {
        return tag.reject_as_none("needs one of literal, environment, header and formatter");
    };
    let value = tag.get(source).get(key).required();
    let default = || tag.get(source).get("defaultValue").text().map(Box::from);
    match (*source, value.text()?) {
        (_, "") => value.reject("is empty"),
        ("literal", text) => return Some(SpanTagSource::Literal(text.into())),
        ("environment", name) if name.starts_with("ISTHMUS_") || name.starts_with("OTEL_EXPORTER_") => {
            value.reject("may hold credentials of the proxy; choose another variable");
        }
        ("environment", name) => return Some(SpanTagSource::Variable(name.into(), default())),
        ("header", _) => return Some(SpanTagSource::Header(value.parse::<HeaderName>()?, default())),
        _ => value.warn_keep_checking(
            "is ignored: Envoy's format strings are not supported; use literal, environment or header",
        ),
    }
    None
}

fn read_logging(item: &SpecField<'_>) -> ReportingSettings {
    let filter = item.get("filter").get("expression");
    let logged = filter.text().map_or(AccessLogFilter::All, |text| {
        let text: String = text.split_whitespace().collect();
        let comparison = text.trim_start_matches("!has(response.code)||");
        let least = comparison
            .strip_prefix("response.code>=")
            .and_then(|least| least.parse().ok());
        if least.is_none() {
            filter.warn_keep_checking(
                "is not of the form `response.code >= 400`; requests that failed are logged instead",
            );
        }
        least.map_or(AccessLogFilter::Errors, AccessLogFilter::From)
    });
    let is_disabled = item.get("disabled").flag();
    ReportingSettings {
        logged: Some(if is_disabled { AccessLogFilter::Off } else { logged }),
        ..ReportingSettings::default()
    }
}

fn read_metrics_override(change: &SpecField<'_>) -> ReportingSettings {
    for (_, tag) in change.get("tagOverrides").entries() {
        let (operation, value) = (tag.get("operation").one_of(&["UPSERT", "REMOVE"]), tag.get("value"));
        match (operation, value.is_some()) {
            (Some("UPSERT"), false) => value.reject("is missing"),
            (Some("REMOVE"), true) => value.reject("cannot be combined with REMOVE; leave it out"),
            _ => tag.warn("has no effect: labels are always Istio's standard ones; change them in Prometheus"),
        }
    }
    let [named, custom] = ["metric", "customMetric"].map(|key| change.get("match").get(key));
    let others = ["ALL_METRICS", "GRPC_REQUEST_MESSAGES", "GRPC_RESPONSE_MESSAGES"];
    let named = named.one_of(&[&others[..], &IstioMetric::NAMES].concat());
    let named = named.filter(|word| *word != "ALL_METRICS");
    match custom.text() {
        Some("") => custom.reject("is empty"),
        Some(_) => custom.warn_keep_checking("has no effect: there are only the standard metrics"),
        None => {}
    }
    let is_hidden = change.get("disabled").optional(SpecField::flag);
    let is_meant = |word| !custom.is_some() && named.is_none_or(|named| named == word);
    ReportingSettings {
        hidden: IstioMetric::NAMES.map(|word| is_hidden.filter(|_| is_meant(word))),
        ..ReportingSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Timestamp},
        rules::testing::{assert_finding, build_test_object},
        view::View,
    };

    fn build_telemetry(spec: &Value) -> Value {
        build_test_object("telemetry.istio.io/v1", "Telemetry", spec)
    }

    /// Builds a view from (namespace, spec) pairs, oldest first.
    fn build_view(objects: &[(&str, Value)]) -> View {
        let resource = |(at, (namespace, spec)): (i64, &(&str, Value))| {
            CatalogResource::Object(ConfigObject {
                id: ObjectId::new(
                    "Telemetry",
                    namespace.parse().unwrap(),
                    &format!("t{at}"),
                    "eu".parse().unwrap(),
                )
                .unwrap(),
                body: build_telemetry(spec).to_string().into(),
                created_at: Timestamp(at),
                generation: 1,
            })
        };
        View::default().with_update(CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: true,
            upserts: (1..).zip(objects).map(resource).collect(),
            removed: Vec::new(),
            committed_at: None,
        })
    }

    #[test]
    fn workload_overrides_namespace_overrides_region() {
        let sample = |percent: u32| json!([{"randomSamplingPercentage": percent}]);
        let errors = json!([{"match": {"mode": "SERVER"}, "filter": {"expression": "response.code >= 400"}}]);
        let sizes =
            json!([{"overrides": [{"disabled": true}, {"match": {"metric": "REQUEST_COUNT"}, "disabled": false}]}]);
        let view = build_view(&[
            (
                "shop",
                json!({"selector": {"matchLabels": {"app": "pay"}}, "tracing": sample(100), "metrics": sizes}),
            ),
            ("shop", json!({"tracing": sample(10)})),
            ("shop", json!({"tracing": sample(20)})),
            ("istio-system", json!({"tracing": sample(1), "accessLogging": errors})),
        ]);
        for (namespace, app, percent) in [("shop", "pay", 100.0), ("shop", "web", 10.0), ("blog", "pay", 1.0)] {
            let effective = TelemetrySpec::for_workload(
                &view,
                &namespace.parse().unwrap(),
                &[("app", app)].into_iter().collect(),
            );
            let (client, server) = (
                effective.side(ReporterSide::Client),
                effective.side(ReporterSide::Server),
            );
            assert_eq!(client.sampling, Some(percent), "{app}.{namespace}");
            assert_eq!((client.logged, server.logged), (None, Some(AccessLogFilter::From(400))));
            assert!(client.is_enabled(IstioMetric::Requests));
            assert_eq!(client.is_enabled(IstioMetric::RequestSize), percent < 100.0);
        }
    }

    #[test]
    fn unsupported_fields_warn_with_actual_behavior() {
        let provider = build_telemetry(&json!({"tracing": [{"providers": [{"name": "jaeger"}]}]}));
        assert_finding(&provider, "warned", "spec.tracing[0].providers", COLLECTOR_ANNOTATION);
        let filter = build_telemetry(&json!({"accessLogging": [{"filter": {"expression": "request.size > 1"}}]}));
        assert_finding(
            &filter,
            "warned",
            "spec.accessLogging[0].filter.expression",
            "failed are logged",
        );
    }

    #[test]
    fn only_root_namespace_may_set_collector() {
        let mut object = build_telemetry(&json!({}));
        object["metadata"]["annotations"] = json!({COLLECTOR_ANNOTATION: "http://jaeger.tracing:4317"});
        assert!(crate::rules::parse_object(&object).0.is_none());
        object["metadata"]["namespace"] = "isthmus-system".into();
        assert_eq!(crate::rules::parse_object(&object).1, []);
    }

    #[test]
    fn zipkin_and_jaeger_providers_default_to_the_istio_addons() {
        let collector = |object: &Value| match crate::rules::parse_object(object).0 {
            Some((_, crate::rules::Spec::Telemetry(spec))) => spec.collector.as_ref().map(Uri::to_string),
            other => panic!("{other:?}"),
        };
        let mut object = build_telemetry(&json!({"tracing": [{"providers": [{"name": "zipkin"}]}]}));
        assert_eq!(collector(&object), None, "only a root namespace sets the collector");
        object["metadata"]["namespace"] = "istio-system".into();
        assert_eq!(collector(&object).as_deref(), Some(ZIPKIN_ADDON));
        object["spec"]["tracing"][0]["providers"][0]["name"] = "jaeger".into();
        assert_eq!(collector(&object), Some(format!("{JAEGER_ADDON}/")));
        object["metadata"]["annotations"] = json!({COLLECTOR_ANNOTATION: "http://zipkin.tracing:9411"});
        assert_eq!(collector(&object).as_deref(), Some("http://zipkin.tracing:9411/"));
    }

    #[test]
    fn invalid_telemetry_is_rejected() {
        let tag = |tag: Value| json!({"tracing": [{"customTags": {"a": tag}}]});
        let change = |change: Value| json!({"metrics": [{"overrides": [{"tagOverrides": {"a": change}}]}]});
        for (spec, path) in [
            (
                json!({"tracing": [{"randomSamplingPercentage": 101}]}),
                "spec.tracing[0].randomSamplingPercentage",
            ),
            (
                json!({"metrics": [{"providers": [{"name": ""}]}]}),
                "spec.metrics[0].providers[0].name",
            ),
            (
                tag(json!({"literal": {"value": ""}})),
                "spec.tracing[0].customTags.a.literal.value",
            ),
            (
                tag(json!({"environment": {"name": "OTEL_EXPORTER_OTLP_HEADERS"}})),
                "spec.tracing[0].customTags.a.environment.name",
            ),
            (tag(json!({})), "spec.tracing[0].customTags.a"),
            (
                change(json!({"operation": "UPSERT"})),
                "spec.metrics[0].overrides[0].tagOverrides.a.value",
            ),
            (
                change(json!({"operation": "REMOVE", "value": "b"})),
                "spec.metrics[0].overrides[0].tagOverrides.a.value",
            ),
        ] {
            assert_finding(&build_telemetry(&spec), "refused", path, "");
        }
    }
}
