//! Applies a matched route rule to a request: injects faults, responds directly or redirects, or picks a backend and
//! rewrites the request. Services without rules bypass this module.

use std::{net::SocketAddr, sync::Arc};

use http::{
    HeaderValue, Method, StatusCode, Uri,
    header::{self, LOCATION, ORIGIN},
    request, response,
    uri::{Authority, PathAndQuery},
};
use mesh::{
    route::{Destination, ExternalTarget, RouteEntry, RouteTarget},
    rules::{
        CorsPolicy, ExchangeInfo, HttpRedirect, PathChange, RouteAction, RouteBackend, RouteMatch, RouteRule,
        StringMatcher,
    },
};

use super::{
    context::{IngressOrigin, RequestContext},
    route::{OutboundRoute, SharedRouteHandle},
    state::OutboundWorker,
};
use crate::{
    http::{body::ResponseWriter, call::ProxyRequest, exchange, headers::PERSONAL_DATA},
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        policy::{
            fault,
            route_policy::{self, LocalReplyChanges},
        },
    },
};

/// A route rule and the match condition that selected it.
pub(crate) struct MatchedRule<'a> {
    pub(crate) entry: &'a RouteEntry,
    pub(crate) matched: Option<&'a RouteMatch>,
}

impl MatchedRule<'_> {
    /// The path matcher, whose prefix a rewrite replaces.
    fn path(&self) -> Option<&StringMatcher> {
        self.matched?.path.as_ref()
    }
}

/// The backend that a rule chose for a request that must be forwarded.
pub(crate) struct SelectedBackend<'a> {
    pub(crate) entry: &'a RouteEntry,
    backend: &'a RouteBackend,
    pub(crate) external: Option<&'a ExternalTarget>,
    /// The backend's route, if it is another service or subset than the requested one.
    pub(crate) other_route: Option<(Arc<SharedRouteHandle>, Arc<OutboundRoute>)>,
    /// The request's `Origin`, if the CORS policy allows it.
    origin: Option<HeaderValue>,
    /// Set if the header changes have variables.
    exchange: Option<Box<ExchangeInfo>>,
}

impl SelectedBackend<'_> {
    /// Changes the headers of the response that came from `upstream`.
    pub(crate) fn apply_response_headers(
        &self,
        head: &mut response::Parts,
        request: &request::Parts,
        upstream: Option<SocketAddr>,
    ) {
        let (rule, backend) = (&self.entry.rule, self.backend);
        let info = self.exchange.as_deref().map(|info| ExchangeInfo { upstream, ..*info });
        let info = info.as_ref().unwrap_or(&ExchangeInfo::UNKNOWN);
        let policies = [&rule.headers, &backend.headers];
        backend.header_order.apply_to_response(policies, head, request, info);
        if let (Some(cors), Some(origin)) = (&rule.cors, &self.origin) {
            route_policy::add_cors_headers(cors, origin, &mut head.headers);
        }
    }

    pub(crate) fn reply_changes(&self) -> Box<LocalReplyChanges> {
        build_reply_changes(self.entry, Some(self.backend), self.origin.as_ref())
    }
}

fn build_reply_changes(
    entry: &RouteEntry,
    backend: Option<&RouteBackend>,
    origin: Option<&HeaderValue>,
) -> Box<LocalReplyChanges> {
    Box::new(LocalReplyChanges {
        rule: Arc::clone(&entry.rule),
        backend: backend.cloned(),
        origin: origin.cloned(),
    })
}

/// Applies a rule to a request for `original`, if it names a service. Returns `None` if the rule has already sent the response.
pub(crate) async fn apply_rule<'a>(
    local: &OutboundWorker,
    original: Option<&RouteTarget>,
    matched: MatchedRule<'a>,
    call: &mut ProxyRequest,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<Option<SelectedBackend<'a>>, OutboundRequestError> {
    context.set_rule(matched.entry);
    if context.rule_has_personal_data {
        call.head
            .headers
            .insert(PERSONAL_DATA, HeaderValue::from_static("true"));
    }
    if let Some(trace) = &mut context.trace {
        trace.set_rule(&matched.entry.name);
    }
    let rule = &*matched.entry.rule;
    // The backend is picked first, because its header changes also apply to the proxy's own errors.
    let draw = context.backend_draw.take().unwrap_or_else(fastrand::f64);
    let picked = matched.entry.pick_destination(draw);
    let external = match picked {
        Some((_, Some(Destination::External(to)))) => Some(to),
        _ => None,
    };
    let on_failure = |origin: Option<&HeaderValue>| {
        let backend = picked.map(|(backend, _)| backend);
        Some(build_reply_changes(matched.entry, backend, origin))
    };
    // As in Istio, faults come before CORS: they apply to preflight requests, and their errors have no CORS headers.
    if let Some(fault) = rule
        .fault
        .as_ref()
        .filter(|fault| !fault.is_behind_retries || external.is_some())
    {
        let (name, is_delayed) = (&matched.entry.name, &mut context.attempts.is_delayed);
        let injected = Box::pin(fault::inject_request_fault(fault, name, is_delayed, respond)).await;
        injected.inspect_err(|_| context.reply_changes = on_failure(None))?;
    }
    let origin = rule
        .cors
        .as_ref()
        .and_then(|cors| find_allowed_origin(cors, call))
        .cloned();
    if let (Some(cors), Some(origin)) = (&rule.cors, &origin)
        && is_preflight(call)
    {
        return respond_directly(respond, build_preflight_response(cors, origin, call), "").await;
    }
    if context.ingress.is_some() && is_cors_preflight(rule, call) {
        // The Gateway API does not forward the preflight request of an origin that is not allowed.
        return respond_directly(respond, exchange::new_response_head(StatusCode::OK), "").await;
    }
    match &rule.action {
        RouteAction::Answer(direct) => {
            let mut head = exchange::new_response_head(direct.status);
            rule.headers
                .response
                .apply_to_response(&mut head, &call.head, &context.exchange_info());
            return respond_directly(respond, head, &direct.body).await;
        }
        RouteAction::Redirect(redirect) => {
            let mut head = exchange::new_response_head(redirect.status);
            let location = build_redirect_location(redirect, &call.head.uri, context.ingress, matched.path())?;
            head.headers.insert(LOCATION, location);
            rule.headers
                .response
                .apply_to_response(&mut head, &call.head, &context.exchange_info());
            return respond_directly(respond, head, "").await;
        }
        RouteAction::Send(_) | RouteAction::Delegate(_) => {}
    }
    let resolved = require_target(matched.entry, picked);
    let (backend, target) = resolved.inspect_err(|_| context.reply_changes = on_failure(origin.as_ref()))?;
    let mut other_route = None;
    if let Destination::Service(target) = target
        && Some(target) != original
    {
        let slot = local.find_request_route(target, &call.head).await;
        let slot = slot.inspect_err(|_| context.reply_changes = on_failure(origin.as_ref()))?;
        slot.record_request();
        let route = slot.load();
        context.route = Some(Arc::clone(&route));
        other_route = Some((slot, route));
    }
    let has_variables = rule.headers.has_variables() || backend.headers.has_variables();
    let exchange = has_variables.then(|| Box::new(context.exchange_info()));
    let info = exchange.as_deref().unwrap_or(&ExchangeInfo::UNKNOWN);
    // As in Envoy, the variables of request headers see the path and the host before the rewrite.
    let policies = [&rule.headers, &backend.headers];
    backend.header_order.apply_to_request(policies, &mut call.head, info);
    let path = rule.rewrite.as_ref().and_then(|rewrite| rewrite.path.as_ref());
    rewrite_uri(
        &mut call.head.uri,
        path,
        backend.rewritten_authority(rule),
        matched.path(),
    )?;
    Ok(Some(SelectedBackend {
        entry: matched.entry,
        backend,
        external,
        other_route,
        origin,
        exchange,
    }))
}

/// Where a connection goes.
pub(crate) enum ConnectionBackend<'a> {
    Service(Arc<OutboundRoute>),
    External(&'a RouteEntry, &'a ExternalTarget),
}

/// Picks a backend for a connection that matched a rule.
pub(crate) async fn pick_connection_backend<'a>(
    local: &OutboundWorker,
    entry: &'a RouteEntry,
) -> Result<ConnectionBackend<'a>, OutboundError> {
    match require_target(entry, entry.pick_destination(fastrand::f64()))?.1 {
        Destination::External(to) => Ok(ConnectionBackend::External(entry, to)),
        Destination::Service(target) => {
            let slot = local.find_backend_route(target).await?;
            slot.record_request();
            Ok(ConnectionBackend::Service(slot.load()))
        }
    }
}

/// Fails if no backend was picked, or if its destination does not exist.
fn require_target<'a>(
    entry: &RouteEntry,
    picked: Option<(&'a RouteBackend, Option<Destination<'a>>)>,
) -> Result<(&'a RouteBackend, Destination<'a>), OutboundError> {
    let nowhere = || OutboundError::no_backend(&entry.name, "nowhere", StatusCode::SERVICE_UNAVAILABLE);
    let (backend, target) = picked.ok_or_else(nowhere)?;
    let Some(target) = target else {
        let subset = backend.to.subset.as_ref();
        let subset = subset.map_or_else(String::new, |subset| format!(" subset {subset}"));
        let to = format!("{}{subset}", backend.to.host);
        return Err(OutboundError::no_backend(&entry.name, &to, backend.missing));
    };
    Ok((backend, target))
}

async fn respond_directly(
    respond: &mut impl ResponseWriter,
    head: response::Parts,
    text: &str,
) -> Result<Option<SelectedBackend<'static>>, OutboundRequestError> {
    let sent = Box::pin(exchange::send_local_reply(respond, head, text.to_owned())).await;
    sent.map(|()| None)
        .map_err(|_| OutboundRequestError::ClientDisconnected)
}

/// The request's `Origin`, if the CORS policy allows it.
fn find_allowed_origin<'a>(cors: &CorsPolicy, call: &'a ProxyRequest) -> Option<&'a HeaderValue> {
    let origin = call.head.headers.get(ORIGIN)?;
    let text = origin.to_str().ok();
    let is_allowed = cors.origins.iter().any(|pattern| pattern.matches(text));
    is_allowed.then_some(origin)
}

/// Adds the rule's CORS headers to a denial, so that a browser shows its status to the script.
pub(crate) fn add_cors_to_denial(rule: &RouteRule, call: &ProxyRequest, head: &mut response::Parts) {
    if let Some(cors) = &rule.cors
        && let Some(origin) = find_allowed_origin(cors, call)
    {
        route_policy::add_cors_headers(cors, origin, &mut head.headers);
    }
}

/// Whether `call` is a preflight request that the rule's CORS policy is responsible for.
pub(crate) fn is_cors_preflight(rule: &RouteRule, call: &ProxyRequest) -> bool {
    rule.cors.is_some() && is_preflight(call) && call.head.headers.contains_key(ORIGIN)
}

fn is_preflight(call: &ProxyRequest) -> bool {
    call.head.method == Method::OPTIONS && call.head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

fn build_preflight_response(cors: &CorsPolicy, origin: &HeaderValue, call: &ProxyRequest) -> response::Parts {
    let mut head = exchange::new_response_head(StatusCode::OK);
    route_policy::add_cors_headers(cors, origin, &mut head.headers);
    let request = &call.head.headers;
    for (name, value, asked) in [
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            &cors.methods,
            header::ACCESS_CONTROL_REQUEST_METHOD,
        ),
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            &cors.headers,
            header::ACCESS_CONTROL_REQUEST_HEADERS,
        ),
    ] {
        let Some(value) = value else { continue };
        // With credentials, browsers read `*` as a name, so repeat what they asked for, even if that is nothing.
        let value = match value == "*" {
            true => request.get(asked).cloned().unwrap_or(HeaderValue::from_static("")),
            false => value.clone(),
        };
        head.headers.insert(name, value);
    }
    if let Some(age) = &cors.max_age {
        head.headers.insert(header::ACCESS_CONTROL_MAX_AGE, age.clone());
    }
    head
}

fn bad_rewrite_error() -> OutboundError {
    OutboundError::BadRequest("malformed request target after a rule's rewrite".to_owned())
}

/// Builds the `Location` header of a redirect.
fn build_redirect_location(
    redirect: &HttpRedirect,
    original: &Uri,
    ingress: Option<IngressOrigin>,
    matched: Option<&StringMatcher>,
) -> Result<HeaderValue, OutboundError> {
    let is_https = ingress.is_some_and(|origin| origin.is_https);
    let requested_scheme = is_https.then_some("https").or(original.scheme_str());
    let scheme = redirect.scheme.as_deref().or(requested_scheme).unwrap_or("http");
    let requested_port = match ingress {
        Some(origin) if !redirect.keeps_port => origin.port,
        _ => original.port_u16().filter(|_| redirect.host.is_none()),
    };
    let host = redirect.host.as_deref().or(original.host()).unwrap_or_default();
    let default_port = if scheme == "https" { 443 } else { 80 };
    let port = match (redirect.port, requested_port) {
        (None, Some(80)) if scheme == "https" => None,
        (None, requested) if redirect.keeps_port => requested,
        (given, requested) => given
            .or(requested.filter(|_| redirect.scheme.is_none()))
            .filter(|port| *port != default_port),
    };
    let port = port.map_or_else(String::new, |port| format!(":{port}"));
    let path = match &redirect.path {
        Some(change) => rewrite_path(change, original, matched)?.to_string(),
        None => original.path_and_query().map_or_else(String::new, ToString::to_string),
    };
    HeaderValue::from_bytes(format!("{scheme}://{host}{port}{path}").as_bytes()).map_err(|_| bad_rewrite_error())
}

fn rewrite_uri(
    uri: &mut Uri,
    path: Option<&PathChange>,
    authority: Option<&str>,
    matched: Option<&StringMatcher>,
) -> Result<(), OutboundError> {
    if path.is_none() && authority.is_none() {
        return Ok(());
    }
    let path = path.map(|path| rewrite_path(path, uri, matched));
    let path = path.transpose()?;
    let mut parts = std::mem::take(uri).into_parts();
    parts.path_and_query = path.or(parts.path_and_query);
    if let Some(authority) = authority {
        parts.authority = Some(authority.parse::<Authority>().map_err(|_| bad_rewrite_error())?);
    }
    *uri = Uri::from_parts(parts).map_err(|_| bad_rewrite_error())?;
    Ok(())
}

/// Rewrites the path and keeps the original query.
fn rewrite_path(
    change: &PathChange,
    original: &Uri,
    matched: Option<&StringMatcher>,
) -> Result<PathAndQuery, OutboundError> {
    let path = change.apply(original.path(), matched);
    // Check the rewritten path for traversal: rewriting the prefix `/api` to `/public/` turns `/api../x` into
    // `/public/../x`.
    if path.split('/').any(|segment| segment == "..") {
        return Err(bad_rewrite_error());
    }
    let text = match original.query() {
        Some(query) if !path.contains('?') => format!("{path}?{query}"),
        _ => path,
    };
    text.parse().map_err(|_| bad_rewrite_error())
}
