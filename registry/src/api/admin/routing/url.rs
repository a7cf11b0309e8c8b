//! `isthmus why` for a URL: finds the Gateway, listener and rule that take it with the routing table of an ingress, and
//! explains the rule's backends as for any client.

use std::{collections::BTreeSet, net::Ipv4Addr};

use http::Uri;
use mesh::{
    edge::{CompiledGateway, EdgeDecision, EdgeListener, EdgeRule, GatewaySelector, ListenerProtocol, PortProtocol},
    model::{View, WorkloadId},
    route::{self, RouteSource, RouteTarget, SampleRequest},
    rules::{
        RouteMatch,
        access::{
            AccessDecision, AccessPrediction, AccessRequest, Authorizer, HttpAttributes, IngressClient, NormalizedPath,
            PolicyWorkload, UnspecifiedMode,
        },
    },
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{authorize_backends, build_candidates, list_weighted_targets};
use crate::{
    api::{
        admin::{
            AdminHandler,
            admission::SimulatedCaller,
            ingresses::{self, RegisteredIngress},
        },
        fields::invalid_field,
    },
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    store::catalog::CatalogState,
};

/// A request from outside the mesh.
struct ExternalRequest {
    /// What the client sends first.
    protocol: PortProtocol,
    host: String,
    port: u16,
    /// With the query.
    path: String,
    sample: SampleRequest,
}

/// What a listener does with a request.
enum ListenerOutcome<'a> {
    Rule(&'a EdgeRule, Option<&'a RouteMatch>),
    /// The ingress responds itself, as this text says.
    Response(String),
    NoRule,
}

impl ExternalRequest {
    fn parse(request: &pb::WhyRequest) -> ApiResult<Self> {
        let invalid = || {
            let forms = "http://HOST/PATH, https://HOST/PATH, tls://HOST or tcp://HOST:PORT";
            invalid_field("destination", format!("{:?} is not {forms}", request.destination))
        };
        let url: Uri = request.destination.parse().map_err(|_| invalid())?;
        let (protocol, port) = match url.scheme_str() {
            Some("http") => (PortProtocol::Http, Some(80)),
            Some("https" | "tls") => (PortProtocol::Tls, Some(443)),
            Some("tcp") => (PortProtocol::Tcp, None),
            _ => return Err(invalid()),
        };
        let authority = url.authority().ok_or_else(invalid)?;
        let path = match (request.path.as_str(), url.query()) {
            ("", None) => url.path().to_owned(),
            ("", Some(query)) => format!("{}?{query}", url.path()),
            (path, _) => path.to_owned(),
        };
        let headers = request.headers.iter().map(String::as_str);
        let sample = SampleRequest::new(authority.as_str(), &request.method, &path, headers);
        Ok(Self {
            protocol,
            host: authority.host().to_owned(),
            port: authority.port_u16().or(port).ok_or_else(invalid)?,
            sample: check_parsed_field("request", sample)?,
            path,
        })
    }

    fn route<'a>(&self, gateway: &'a CompiledGateway) -> Option<(&'a EdgeListener, ListenerOutcome<'a>)> {
        let port = gateway.port(self.port);
        let port = port.filter(|port| [self.protocol, PortProtocol::Tcp].contains(&port.protocol))?;
        let is_tls = port.protocol == PortProtocol::Tls;
        let host = match port.protocol {
            PortProtocol::Http => Some(self.sample.attributes().host),
            PortProtocol::Tls => Some(self.host.as_str()),
            PortProtocol::Tcp => None,
        };
        let listener: &EdgeListener = port.listener_for(host)?;
        if !listener.protocol.is_http() {
            let outcome = match gateway.route_connection(self.port, host) {
                Some(rule) => ListenerOutcome::Rule(rule, None),
                None => ListenerOutcome::NoRule,
            };
            return Some((listener, outcome));
        }
        let (chosen, request) = (is_tls.then_some(listener), self.sample.routing_attributes());
        let respond = |text: &str| ListenerOutcome::Response(format!("the response is {text}"));
        let outcome = match gateway.route_unambiguous_request(self.port, chosen, is_tls, &request) {
            Ok(EdgeDecision::Rule(rule, matched)) => ListenerOutcome::Rule(rule, matched),
            Ok(EdgeDecision::NotFound) => ListenerOutcome::NoRule,
            Ok(EdgeDecision::RedirectToHttps) => respond("301: the listener redirects to HTTPS"),
            Ok(EdgeDecision::Misdirected) => respond("421: the Host header belongs to another listener"),
            Err(reason) => respond(&format!("400: {reason}")),
        };
        Some((listener, outcome))
    }

    /// Evaluates the policies of an ingress. Returns `None` if it has none.
    fn predict_access(
        &self,
        view: &View,
        listener: &EdgeListener,
        workload: &PolicyWorkload,
        selector: &GatewaySelector,
    ) -> Option<AccessPrediction> {
        let gateway = match selector {
            GatewaySelector::Gateway(_, name) => Some(&**name),
            GatewaySelector::Istio { .. } => None,
        };
        let authorizer = Authorizer::compile_for_ingress(view, workload, gateway)?;
        let asked = self.sample.routing_attributes();
        let path = NormalizedPath::new(asked.path).with_query(asked.query);
        let is_tls = PortProtocol::from(listener.protocol) == PortProtocol::Tls;
        Some(authorizer.predict(&AccessRequest {
            to: Some((Ipv4Addr::UNSPECIFIED, self.port).into()),
            server_name: is_tls.then_some(self.host.as_str()),
            // Without `from`, the address counts as unspecified.
            ingress: Some(IngressClient {
                address: Ipv4Addr::UNSPECIFIED.into(),
                is_https: is_tls,
            }),
            request: listener.protocol.is_http().then_some(HttpAttributes {
                method: asked.method,
                host: asked.host,
                path: &path,
                headers: asked.headers,
                token: None,
            }),
            unsaid: UnspecifiedMode::For,
            ..AccessRequest::default()
        }))
    }
}

impl AdminHandler {
    /// Explains `request`, whose destination is a URL. `source` is an ingress, or the locality to find one in.
    pub(super) async fn explain_url(
        &self,
        state: &CatalogState,
        request: &pb::WhyRequest,
        source: RouteSource,
    ) -> ApiResult<pb::WhyReply> {
        let (external, view) = (ExternalRequest::parse(request)?, self.context.views.load());
        let region = &source.locality.region;
        if *region != self.context.config.region {
            let reason = format!("only {region} knows its Gateways; run the command against that region's registry");
            return Err(invalid_field("source", reason));
        }
        let (running, unserved) = choose_ingresses(state, &view, &request.source, &source)?;
        let selectors = running
            .iter()
            .map(|it| &it.selector)
            .chain(unserved.iter().map(|it| &it.1));
        let gateways: Vec<_> = selectors
            .map(|it| CompiledGateway::new(it.clone()).with_view(&view))
            .collect();
        let routed = gateways.iter().enumerate();
        let mut routed: Vec<_> = routed.filter_map(|(at, it)| Some((at, external.route(it)?))).collect();
        routed.sort_by_key(|(_, (_, outcome))| matches!(outcome, ListenerOutcome::NoRule));
        let Some((at, (listener, outcome))) = routed.first() else {
            return Err(build_no_listener_error(request, &gateways));
        };
        let (selector, ingress) = (gateways[*at].selector(), running.get(*at));
        let mut notes = Vec::new();
        if let Some((name, _)) = at.checked_sub(running.len()).map(|at| &unserved[at]) {
            notes.push(ingresses::describe_unserved_gateway(name, selector));
        }
        for (_, (other, _)) in routed.iter().filter(|(_, (other, _))| other.name != listener.name) {
            let name = &other.name;
            notes.push(format!(
                "{name} fits too; to ask it, give its ingress's workload ID as the source"
            ));
        }
        let source = match ingress {
            Some(ingress) => self.resolve_source(state, ingress.lease.id.as_str())?,
            None => build_unserved_source(source, selector),
        };
        let workload = PolicyWorkload {
            namespace: selector.namespace().clone(),
            labels: source.client.labels.clone(),
            mesh: vec![self.context.trust_domain.clone()],
        };
        let access = external.predict_access(&view, listener, &workload, selector);
        let (mut reply, is_http) = (pb::WhyReply::default(), listener.protocol.is_http());
        reply.rule = listener.name.to_string();
        match (&access, outcome) {
            (Some(AccessPrediction::Sure(AccessDecision::Refused(reason))), _) => {
                let result = if is_http {
                    "the response is 403"
                } else {
                    "the connection is closed"
                };
                reply.verdict = format!("{result}: {reason}");
            }
            (_, ListenerOutcome::Response(text)) => reply.verdict.clone_from(text),
            (_, ListenerOutcome::NoRule) => {
                reply.verdict = describe_missing_rule(listener, &gateways[*at]);
                notes.extend(ingresses::abbreviate_warnings(ingresses::list_gateway_findings(&view)));
            }
            (_, ListenerOutcome::Rule(rule, matched)) => {
                let caller = match ingress {
                    Some(ingress) if request.caller.is_empty() => {
                        SimulatedCaller::Known(ingress.lease.identity.clone())
                    }
                    _ => SimulatedCaller::parse(&request.caller, &self.context.trust_domain)?,
                };
                let ejected = self
                    .collect_ejections(state, ingress.map_or("", |it| it.lease.id.as_str()))
                    .await;
                let evidence = |target: &RouteTarget| ejected.for_route(&view, &source, target);
                let explained = route::explain_rule(&view, &source, &[], clock::wall(), &rule.entry, evidence);
                let forwarded = build_forwarded_request(request, &external, rule, *matched);
                let targets = list_weighted_targets(&rule.entry);
                reply.admissions = authorize_backends(&view, &targets, &caller, &source, &forwarded, &explained.rows)?;
                reply.candidates = build_candidates(&view, &explained.rows, &ejected);
                reply.rule += &format!(": {}", rule.entry.name);
                (reply.verdict, reply.caller) = (explained.verdict, caller.display_name());
                reply
                    .verdict
                    .extend(ejected.describe_errors_everywhere(&explained.rows));
                reply.verdict.extend(access.as_ref().map(describe_access));
            }
        }
        reply.verdict.extend(notes.iter().map(|note| format!("\n! {note}")));
        Ok(reply)
    }
}

/// One running ingress for each selector, those in the zone of `source` first, and the Gateways without one.
type IngressChoice<'a> = (Vec<RegisteredIngress<'a>>, Vec<(String, GatewaySelector)>);

/// Chooses the ingresses to ask: only the one that `named` identifies, if it is a workload ID.
fn choose_ingresses<'a>(
    state: &'a CatalogState,
    view: &View,
    named: &str,
    source: &RouteSource,
) -> ApiResult<IngressChoice<'a>> {
    let mut all = ingresses::list_ingresses(state);
    if WorkloadId::parse(named).is_ok_and(|id| state.workload(&id).is_some()) {
        all.retain(|ingress| ingress.lease.id.as_str() == named);
        if all.is_empty() {
            let reason = format!("{named} is not an ingress; give a region, or a service instead of a URL");
            return Err(invalid_field("source", reason));
        }
        return Ok((all, Vec::new()));
    }
    let unserved = ingresses::list_unserved_gateways(view, &all);
    all.sort_by_key(|ingress| ingress.lease.zone != source.locality.zone);
    let mut chosen: Vec<RegisteredIngress<'_>> = Vec::new();
    for ingress in all {
        if chosen.iter().all(|other| other.selector != ingress.selector) {
            chosen.push(ingress);
        }
    }
    Ok((chosen, unserved))
}

/// The client that an ingress for `selector` would be in the locality of `source`.
fn build_unserved_source(mut source: RouteSource, selector: &GatewaySelector) -> RouteSource {
    source.client.namespace = Some(selector.namespace().clone());
    source.client.labels = match selector {
        GatewaySelector::Gateway(..) => selector.registration_labels().into_iter().collect(),
        GatewaySelector::Istio { labels, .. } => labels.clone(),
    };
    source
}

fn build_no_listener_error(request: &pb::WhyRequest, gateways: &[CompiledGateway]) -> RegistryApiError {
    const LISTED_MAX: usize = 10;
    let listeners = gateways
        .iter()
        .flat_map(CompiledGateway::ports)
        .flat_map(|it| it.listeners());
    let urls: BTreeSet<_> = listeners.map(|listener| format_listener_url(listener)).collect();
    if urls.is_empty() {
        return RegistryApiError::NotFound {
            what: "listener for",
            id: request.destination.clone(),
            hint: "the region has no valid one, see isthmus status; for a call between services, omit the scheme",
        };
    }
    let more = if urls.len() > LISTED_MAX { " and more" } else { "" };
    let urls = Vec::from_iter(urls.into_iter().take(LISTED_MAX)).join(", ");
    let reason = format!("no listener has this scheme, host and port; there are {urls}{more}");
    invalid_field("destination", reason)
}

fn format_listener_url(listener: &EdgeListener) -> String {
    let scheme = match listener.protocol {
        ListenerProtocol::Http => "http",
        ListenerProtocol::Https => "https",
        ListenerProtocol::TlsTerminate | ListenerProtocol::TlsPassthrough => "tls",
        ListenerProtocol::Tcp => "tcp",
    };
    format!("{scheme}://{}:{}", listener.hostname, listener.port)
}

fn describe_missing_rule(listener: &EdgeListener, gateway: &CompiledGateway) -> String {
    let cause = match gateway.route_count() {
        0 => "no route is attached to the Gateway",
        _ if listener.protocol.is_http() => "no route of this listener matches the host, path, method and headers",
        _ => "no route of this listener matches the connection",
    };
    match listener.protocol.is_http() {
        true => format!("the response is 404: {cause}"),
        false => format!("the connection is closed: {cause}"),
    }
}

fn describe_access(access: &AccessPrediction) -> String {
    let verdict = match access {
        AccessPrediction::Sure(_) => "allowed:",
        AccessPrediction::Asked(_) => "a provider decides:",
        AccessPrediction::Open(_) => "depends on",
    };
    format!("\npolicies at the ingress: {verdict} {access}")
}

/// The request with the method and the path that a backend gets.
fn build_forwarded_request(
    request: &pb::WhyRequest,
    external: &ExternalRequest,
    rule: &EdgeRule,
    matched: Option<&RouteMatch>,
) -> pb::WhyRequest {
    let (asked, rewrite) = (external.sample.routing_attributes(), rule.entry.rule.rewrite.as_ref());
    let mut forwarded = request.clone();
    asked.method.clone_into(&mut forwarded.method);
    forwarded.path = match rewrite.and_then(|rewrite| rewrite.path.as_ref()) {
        Some(change) => change.apply(asked.path, matched.and_then(|test| test.path.as_ref())),
        None => external.path.clone(),
    };
    let host = rewrite.and_then(|it| it.authority.as_deref()).unwrap_or(asked.host);
    let is_host = |header: &String| header.to_ascii_lowercase().starts_with("host:");
    forwarded.headers.retain(|header| !is_host(header));
    forwarded.headers.push(format!("host:{host}"));
    forwarded
}
