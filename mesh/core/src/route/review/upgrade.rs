//! Names the rules that earlier releases accepted and ignored, so that an upgrade changes their traffic.
//! Deterministic, no I/O.

use crate::{
    rules::{
        FieldFinding, ParsedObject, RouteRule, RuleHost, Spec,
        access::ExtAuthzOptions,
        gateway::{ListenerSpec, TerminateMode},
    },
    view::View,
};

/// Returns a warning if the object does more than it did below feature level 13.
#[must_use]
pub fn warn_about_new_effects(view: &View, parsed: &ParsedObject) -> Option<FieldFinding> {
    if has_header_pattern(&parsed.rule) {
        let text = format!(
            "{} has a header pattern, which proxies below feature level 13 ignore, so a client can forge the \
             authorizer's headers; until they are upgraded, also list each name",
            parsed.object.id
        );
        return Some(FieldFinding::warning("spec", text));
    }
    let is_place = |(key, _): (&str, &str)| key.starts_with("topology.");
    let is_external = |host: &RuleHost| match host {
        RuleHost::Service(name) => view
            .service_entries
            .iter()
            .any(|it| matches!(&it.rule, Spec::Outside(entry) if entry.has_host(&name.to_string()))),
        _ => !host.is_mesh_wildcard(),
    };
    let mentions = |text: &str| parsed.object.body.contains(text);
    let has_mode = |listener: &ListenerSpec| listener.terminate_mode != TerminateMode::Simple;
    let tests_claims = |rule: &RouteRule| rule.matches.iter().any(|it| !it.claims.is_empty());
    let what = match &parsed.rule {
        Spec::Gateway(gateway) if gateway.listeners.iter().any(has_mode) => "a tls-terminate-mode",
        Spec::IstioGateway(gateway) if gateway.servers.iter().any(|it| it.ca_secret.is_some()) => {
            "a server with caCertCredentialName"
        }
        Spec::IstioGateway(gateway) if gateway.servers.iter().any(|it| it.uses_mesh_identity) => {
            "a server with ISTIO_MUTUAL"
        }
        Spec::ListenerSet(set) if set.listeners.iter().any(has_mode) => "a tls-terminate-mode",
        Spec::Destinations(rule) if rule.host.is_mesh_wildcard() => "a wildcard for services",
        Spec::Destinations(rule)
            if rule.host.service().is_some() && is_external(&rule.host) && mentions("ISTIO_MUTUAL") =>
        {
            "ISTIO_MUTUAL for an external host"
        }
        Spec::Destinations(rule) if rule.credentials().next().is_some() => "a credentialName",
        Spec::Destinations(rule) if rule.subsets.iter().flat_map(|it| it.labels.iter()).any(is_place) => {
            "a subset by place"
        }
        Spec::Destinations(rule)
            if rule.has_tls()
                && rule
                    .host
                    .service()
                    .is_some_and(|it| it.namespace() == parsed.object.id.namespace()) =>
        {
            "TLS for a host that ends with its namespace, or for endpoints without a proxy"
        }
        Spec::Destinations(rule) => rule.all_policies().find_map(|policy| {
            let tls = policy.tls.as_ref();
            if is_external(&rule.host) && policy.has_limits() {
                Some("connectionPool or outlierDetection for a host outside the mesh")
            } else if !is_external(&rule.host) && tls.is_some() {
                Some("TLS for a service's endpoints without a proxy")
            } else if matches!(rule.host, RuleHost::Wildcard(_)) && tls.is_some_and(|it| it.unsupported.is_some()) {
                Some("unsupported TLS settings for a wildcard")
            } else {
                let is_longer = policy.outliers.as_ref()?.is_base_rounded;
                is_longer.then_some("an outlierDetection.interval that lengthens ejections")
            }
        })?,
        Spec::Sidecar(sidecar) if !sidecar.listeners.is_empty() => "ingress listeners",
        Spec::Outside(entry) if !entry.subject_alt_names.is_empty() => "subjectAltNames",
        Spec::Telemetry(spec)
            if spec.collector.is_some() && mentions("\"jaeger\"") && !mentions("isthmus.dev/collector") =>
        {
            "the provider jaeger"
        }
        Spec::Routes(routes) if routes.rules.iter().any(|rule| tests_claims(rule)) => "a match on a JWT claim",
        Spec::Routes(_) if mentions("\"inference.networking.k8s.io\"") => "an InferencePool as a backend",
        Spec::Routes(routes) if !routes.entry_parents.is_empty() => "a ServiceEntry as a parent",
        Spec::Routes(routes) => {
            let (hosts, rules) = (routes.parents.iter().map(|it| &it.host), || routes.rules.iter());
            let has_external = hosts
                .chain(rules().flat_map(|it| it.destination_hosts()))
                .any(is_external);
            if has_external && (routes.parents.is_empty() || routes.changes_traffic()) {
                "a route from or to a host outside the mesh"
            } else {
                let mut labels = rules().flat_map(|it| &it.matches).flat_map(|it| it.scope.labels.iter());
                labels.any(is_place).then_some("a match on the client's place")?
            }
        }
        Spec::Domains(domains) => {
            let body: serde_json::Value = serde_json::from_str(&parsed.object.body).ok()?;
            let files = body["data"].as_object()?.values().filter_map(serde_json::Value::as_str);
            let read_before = files.filter(|file| file.lines().any(|line| line.starts_with("descriptors:")));
            (domains.len() > read_before.count()).then_some("rate limits in JSON or flow YAML")?
        }
        rule if !rule.target_services().is_empty() => {
            let text = format!(
                "{} targets a Service, which proxies below feature level 13 cannot read, so they may deny requests \
                 in its whole namespace; upgrade them first",
                parsed.object.id
            );
            return Some(FieldFinding::warning("spec", text));
        }
        _ => return None,
    };
    let text = format!(
        "{} has {what}, which releases below feature level 13 ignore; if you upgrade from one, check that you want it",
        parsed.object.id
    );
    Some(FieldFinding::warning("spec", text))
}

fn has_header_pattern(spec: &Spec) -> bool {
    let has_pattern = |options: &ExtAuthzOptions| {
        let mut entries = options.request_headers.iter().chain(&options.response_headers);
        entries.any(|it| it.as_str().contains('*'))
    };
    match spec {
        Spec::Provider(provider) => has_pattern(&provider.options),
        Spec::Routes(routes) => {
            let mut filters = routes.rules.iter().filter_map(|rule| rule.external_auth.as_ref());
            filters.any(|filter| has_pattern(&filter.options()))
        }
        _ => false,
    }
}
