//! VirtualService: rules are evaluated in written order, and the first match wins. Deterministic, no I/O.

mod connections;
mod destination;
mod gateways;
mod headers;
mod hosts;
mod matches;
mod resilience;
mod unreachable;

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderValue, StatusCode};

use self::{
    destination::{read_backends, read_status},
    headers::read_header_policy,
};
use crate::{
    model::{Namespace, ObjectId},
    rules::{
        CorsPolicy, DirectResponse, HttpRedirect, ObjectMetadata, PathChange, RouteAction, RouteDelegate,
        RouteMergeMode, RouteParent, RouteRule, RouteSet, RuleHost, SpecField, StringMatcher, TrafficKind, UrlRewrite,
        WrittenFields,
        routing::fields::{format_rule_name, read_export_to, read_path, read_scheme},
    },
};

/// Parses a VirtualService's `spec`.
pub(in crate::rules) fn read_virtual_service(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> RouteSet {
    let own = &metadata.namespace;
    let (http, hosts, gateways) = (spec.get("http"), spec.get("hosts"), spec.get("gateways"));
    let is_for_mesh = gateways::includes_mesh(&gateways);
    let names = hosts::read_hosts(&hosts, own, is_for_mesh);
    let read = |(at, rule)| read_rule(&rule, at, metadata, is_for_mesh);
    let mut rules: Vec<_> = http.items().into_iter().enumerate().filter_map(read).collect();
    unreachable::warn_unreachable(&http, &rules);
    let (tls, tcp) = (spec.get("tls"), spec.get("tcp"));
    let has_others = tls.is_some() || tcp.is_some();
    let mut parents: Vec<_> = names.into_iter().map(|host| RouteParent { host, port: None }).collect();
    let is_delegate = hosts.items().is_empty();
    if is_delegate {
        let delegates = |rule: &Arc<RouteRule>| matches!(rule.action, RouteAction::Delegate(_));
        if gateways.is_some() || has_others {
            hosts.reject("is missing; name the hosts that these rules apply to");
        } else if rules.iter().any(delegates) {
            hosts.reject("is missing, and a delegate cannot delegate; name the hosts that these rules apply to");
        }
        parents.extend(infer_host(&rules));
    }
    if http.items().is_empty() && !has_others {
        spec.reject("has no rules; give it http, tls or tcp");
    }
    rules.extend(connections::read_tls_rules(&tls, &hosts, own));
    let for_all = connections::read_tcp_rules(&tcp, own);
    unreachable::warn_unreachable(&tcp, &for_all);
    rules.extend(for_all);
    if !is_for_mesh {
        parents.clear();
    }
    let clients = read_export_to(&spec.get("exportTo"), own);
    if !is_delegate && !clients.as_ref().is_some_and(|all| all.iter().all(|one| one == own)) {
        hosts::warn_other_namespaces(&hosts, &parents, own);
    }
    RouteSet {
        parents,
        clients,
        rules,
        style: RouteMergeMode::Whole,
        is_delegate,
        entry_parents: Box::default(),
        gateways: gateways::read_binding(&gateways, &hosts, own),
    }
}

/// Infers the host when `hosts` is missing: the single host that all rules route to.
fn infer_host(rules: &[Arc<RouteRule>]) -> Option<RouteParent> {
    let backends = rules.iter().flat_map(|rule| rule.action.backends());
    let mut named: Vec<&RuleHost> = backends.map(|backend| &backend.to.host).collect();
    named.dedup();
    let [host @ (RuleHost::Service(_) | RuleHost::Outside(_))] = named[..] else {
        return None;
    };
    let host = host.clone();
    (!host.lacks_namespace()).then_some(RouteParent { host, port: None })
}

fn read_delegate(field: &SpecField<'_>, own: &Namespace) -> Option<RouteDelegate> {
    let (name, namespace) = (field.get("name").required(), field.get("namespace"));
    let namespace = match namespace.text() {
        None | Some("") => Some(own.clone()),
        Some(_) => namespace.parse(),
    };
    let text = name.text()?;
    name.ok_or_reject(ObjectId::check_name(text))?;
    Some(RouteDelegate {
        namespace: namespace?,
        name: text.into(),
    })
}

fn read_rule(rule: &SpecField<'_>, at: usize, metadata: &ObjectMetadata, is_for_mesh: bool) -> Option<Arc<RouteRule>> {
    let own = &metadata.namespace;
    let matches = rule.get("match").items();
    let (route, redirect, direct) = (rule.get("route"), rule.get("redirect"), rule.get("directResponse"));
    let (rewrite, error) = (rule.get("rewrite"), rule.get("fault"));
    let delegate = rule.get("delegate");
    let named = [&route, &redirect, &direct, &delegate];
    match named.into_iter().filter(|field| field.is_some()).count() {
        1 => {}
        0 => rule.reject("has no action; give it a route, a redirect or a directResponse, or a delegate"),
        _ => rule.reject("has more than one of route, redirect, directResponse and delegate; choose one"),
    }
    if !route.is_some() && !delegate.is_some() {
        for beside in [&rewrite, &error] {
            beside.reject_if_present("needs a route: redirects and direct responses are not forwarded");
        }
    }
    let action = if redirect.is_some() {
        RouteAction::Redirect(read_redirect(&redirect))
    } else if direct.is_some() {
        RouteAction::Answer(read_direct_response(&direct)?)
    } else if delegate.is_some() {
        // Keep reading after an error, so that the other fields are not reported as unknown.
        read_delegate(&delegate, own).map_or(RouteAction::Send(Vec::new()), RouteAction::Delegate)
    } else {
        RouteAction::Send(read_backends(&route, own))
    };
    let name = format_rule_name(at, rule.get("name").text());
    let timeout = rule.get("timeout").duration();
    let mut headers = read_header_policy(&rule.get("headers"));
    let rewrite = rewrite.optional(read_rewrite);
    let host_header = UrlRewrite::read_host_header(rewrite.as_ref(), &headers.request.take_host_header_values(), rule);
    let matches = matches
        .iter()
        .map(|test| matches::read_route_match(test, own, is_for_mesh))
        .collect();
    Some(Arc::new(RouteRule {
        headers,
        host_header,
        rewrite,
        timeout,
        retry: resilience::read_retries(&rule.get("retries"), timeout),
        fault: resilience::read_fault(&error, metadata),
        mirrors: resilience::read_mirrors(rule, own),
        cors: rule.get("corsPolicy").optional(read_cors),
        written: find_written_fields(rule),
        ..RouteRule::new(TrafficKind::Http, name, matches, action)
    }))
}

fn find_written_fields(rule: &SpecField<'_>) -> WrittenFields {
    let has = |key| rule.get(key).is_some();
    let mirror = has("mirror");
    WrittenFields {
        headers: has("headers"),
        mirror,
        mirror_percent: mirror && (has("mirrorPercentage") || has("mirrorPercent") || has("mirror_percent")),
    }
}

fn read_redirect(field: &SpecField<'_>) -> HttpRedirect {
    let path = |key| read_path(&field.get(key), "");
    field
        .get("derivePort")
        .warn_if_present("is not supported; give the port");
    let (scheme, prefix) = (field.get("scheme"), field.get("prefixRewrite"));
    prefix.reject_if_combined(&field.get("uri"));
    let redirect = HttpRedirect {
        status: read_status(&field.get("redirectCode"), 300..=399).unwrap_or(StatusCode::MOVED_PERMANENTLY),
        scheme: read_scheme(&scheme),
        host: field.get("authority").text().map(Box::from),
        port: field.get("port").port(),
        keeps_port: true,
        path: path("uri")
            .map(PathChange::Whole)
            .or_else(|| path("prefixRewrite").map(PathChange::Text)),
    };
    if (&redirect.scheme, &redirect.host, &redirect.port, &redirect.path) == (&None, &None, &None, &None) {
        field.reject("redirects to the same URL; give it a uri, authority, scheme or port");
    }
    redirect
}

fn read_direct_response(field: &SpecField<'_>) -> Option<DirectResponse> {
    let body = field.get("body");
    let (text, bytes) = (body.get("string"), body.get("bytes"));
    bytes.reject_if_combined(&text);
    let decoded = bytes.text().and_then(|encoded| {
        let decoded = bytes.ok_or_reject(STANDARD.decode(encoded).map_err(|_| "is not base64"))?;
        let warn = |_| bytes.warn("is not UTF-8 text, so the response has no body");
        String::from_utf8(decoded).map_err(warn).ok()
    });
    Some(DirectResponse {
        body: text.text().or(decoded.as_deref()).unwrap_or_default().into(),
        status: read_status(&field.get("status").required(), 200..=599)?,
    })
}

fn read_rewrite(field: &SpecField<'_>) -> UrlRewrite {
    let (uri, regex) = (field.get("uri"), field.get("uriRegexRewrite"));
    regex.reject_if_combined(&uri);
    let by_regex = || {
        let test = regex.get("match");
        let pattern = test.ok_or_reject(StringMatcher::unanchored_regex(test.text()?))?;
        Some(PathChange::Regex(pattern, read_path(&regex.get("rewrite"), "/")?))
    };
    let rewrite = UrlRewrite {
        path: read_path(&uri, "").map(PathChange::Text).or_else(by_regex),
        authority: field.get("authority").text().map(Into::into),
    };
    if rewrite == UrlRewrite::default() {
        field.reject("changes nothing; give it a uri, uriRegexRewrite or authority");
    }
    rewrite
}

fn read_cors(field: &SpecField<'_>) -> CorsPolicy {
    let list = |key: &str| {
        let texts = field.get(key).read_items(SpecField::text);
        let value = HeaderValue::from_bytes(texts.join(",").as_bytes()).ok();
        value.filter(|_| !texts.is_empty())
    };
    field
        .get("unmatchedPreflights")
        .warn_if_present("is not supported: unmatched preflights get a response without CORS headers");
    let mut origins: Vec<_> = field.get("allowOrigins").read_items(StringMatcher::read);
    let old_origins = field.get("allowOrigin").read_items(SpecField::text);
    origins.extend(old_origins.into_iter().map(StringMatcher::exact));
    // As in Envoy, `*` stands for every origin.
    if origins.iter().any(|origin| origin.literal_prefix() == Some("*")) {
        origins = vec![StringMatcher::present()];
    }
    CorsPolicy {
        origins,
        methods: list("allowMethods"),
        headers: list("allowHeaders"),
        expose: list("exposeHeaders"),
        max_age: field.get("maxAge").duration().map(|age| age.as_secs().into()),
        credentials: field.get("allowCredentials").flag(),
    }
}

#[cfg(test)]
mod tests;
