//! Handles an HTTP request from outside the mesh: validates it, determines its client, filters it, matches a route and
//! forwards it through the outbound router. Only what a route names is reachable.

mod response;

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
};

use http::{
    HeaderValue, Method, StatusCode, Version,
    header::{CONTENT_TYPE, HOST, LOCATION, UPGRADE},
    request::Parts,
    uri::{Authority, PathAndQuery},
};
use mesh::{
    edge::{CompiledGateway, EdgeDecision, EdgeRule},
    model::Protocol,
    route::Destination,
    rules::access::{IngressClient, JwtClaims},
    runtime::Shutdown,
    traffic::Reason,
};

use self::response::{ProviderBody, PublicResponder};
use super::{
    body::LimitedBody,
    connection::EdgeConnection,
    filter::{EdgeError, EdgeFilter, check_declared_length, describe_origin},
    forwarded::{ForwardingHeaders, record_ingress_pass},
    grpc_web::{GrpcWebBody, GrpcWebEncoding},
    picker::pick_endpoints,
    state::EdgeState,
};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::{ProxyRequest, RequestHandler, ResponseOutcome},
        exchange, headers,
        revocation::run_until_revoked,
    },
    inbound::access::DenialResponse,
    outbound::{
        dispatch::{forward, ingress},
        local_reply::{OutboundError, OutboundRequestError},
        routing::{
            context::{IngressOrigin, RequestContext},
            request_target,
            route::OutboundRoute,
            route_action::{self, MatchedRule},
            state::{OpaquePortProtocol, OutboundWorker},
        },
    },
    telemetry::{ObservedResponder, RequestArrival},
};

/// The gRPC status codes for a request that no rule matches, and for one that may be sent again on a new connection.
const GRPC_UNIMPLEMENTED: u16 = 12;
const GRPC_UNAVAILABLE: u16 = 14;

/// Records a response as the mesh made it, and then removes what a stranger must not see.
type EdgeResponder<'a, 'b, R> = ObservedResponder<'a, PublicResponder<'b, R>>;

/// The request handler of one client connection.
pub(super) struct EdgeHandler {
    state: Arc<EdgeState>,
    worker: usize,
    local: Arc<OutboundWorker>,
    connection: EdgeConnection,
    forwarding: ForwardingHeaders,
    /// Ends the connection after its requests in flight.
    retire: Shutdown,
}

/// A request as policies and routes saw it, for checking it again while it runs.
struct AdmittedRequest {
    client: IngressClient,
    head: Parts,
    authority: Authority,
    token: Option<JwtClaims>,
    backend: OnceLock<Arc<OutboundRoute>>,
}

impl AdmittedRequest {
    fn new(client: IngressClient, original: &Parts, authority: Authority, token: Option<JwtClaims>) -> Self {
        // The extensions would cost the most to copy.
        let (mut head, ()) = http::Request::new(()).into_parts();
        (head.method, head.uri, head.headers) =
            (original.method.clone(), original.uri.clone(), original.headers.clone());
        Self {
            client,
            head,
            authority,
            token,
            backend: OnceLock::new(),
        }
    }
}

impl RequestHandler for EdgeHandler {
    async fn handle(
        &self,
        mut call: ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> ResponseOutcome {
        let (began, config) = (RequestArrival::record_now(&call.head), &self.state.config);
        let (client, id) = self
            .forwarding
            .rewrite(&mut call.head.headers, config, fastrand::u128(..));
        // The bytes after an upgrade are not a body.
        let is_unlimited = config.body_bytes_max == 0 || call.upgrade.is_some();
        let bytes_max = if is_unlimited { u64::MAX } else { config.body_bytes_max };
        let (body, mut public) = (
            &mut LimitedBody::new(body, bytes_max),
            PublicResponder::new(respond, id, &self.state.is_draining),
        );
        public.grpc_web = call
            .is_grpc
            .then(|| GrpcWebEncoding::for_request(&call.head.headers))
            .flatten();
        let respond = &mut ObservedResponder::new(&mut public);
        respond.summary.is_plain_http = !call.is_grpc;
        let mut context = RequestContext {
            arrival: Some(began),
            caller: Some(client.address),
            peer: Some((client.address, self.connection.client.port()).into()),
            ..RequestContext::default()
        };
        let mut rule = None;
        let mut result = self
            .filter_and_forward(client, &mut rule, &mut call, body, respond, &mut context)
            .await;
        if body.is_too_large() && !respond.inner_mut().has_started() {
            result = Err(DenialResponse::body_too_large(bytes_max).into());
        }
        let (shared, is_failed) = (&self.local.shared, result.is_err());
        let result = match result {
            Ok(()) => Ok(()),
            Err(EdgeError::Forwarding(error)) => Err(error),
            Err(EdgeError::Denied(denial)) => {
                Box::pin(send_denial(*denial, rule.as_deref(), &call, body, respond)).await
            }
        };
        let outcome = forward::finish_request(shared, result, &call, body, respond, &mut context).await;
        let (request, response) = ((&call, false, body.received), (respond.summary, is_failed));
        forward::report_request(shared, began, request, response, &mut context);
        outcome
    }
}

impl EdgeHandler {
    /// Creates the handler of a connection that is served on the worker thread with the index `worker`.
    pub(super) fn new(state: Arc<EdgeState>, worker: usize, connection: EdgeConnection, retire: Shutdown) -> Self {
        Self {
            worker,
            local: Arc::clone(state.outbound.worker(worker)),
            forwarding: ForwardingHeaders::new(&connection, &state.config),
            state,
            connection,
            retire,
        }
    }

    /// Filters before matching, so that rules see only the claim headers that the ingress wrote, and a denied client gets
    /// the same status with or without a route. Sets `selected` to the matching rule, also if the request is denied.
    async fn filter_and_forward(
        &self,
        client: IngressClient,
        selected: &mut Option<Arc<EdgeRule>>,
        call: &mut ProxyRequest,
        body: &mut LimitedBody<impl ReadBody>,
        respond: &mut EdgeResponder<'_, '_, impl ResponseWriter>,
        context: &mut RequestContext,
    ) -> Result<(), EdgeError> {
        // The health checks of some load balancers name no host.
        if call.head.version == Version::HTTP_10
            && let Ok(own) = HeaderValue::try_from(self.connection.local.to_string())
        {
            call.head.headers.entry(HOST).or_insert(own);
        }
        let authority = validate_request(call).map_err(bad_request)?;
        if !record_ingress_pass(&mut call.head.headers) {
            return Err(EdgeError::Forwarding(OutboundError::Loop.into()));
        }
        self.forwarding.set_host(&mut call.head.headers, authority.as_str());
        let listener_port = (client.is_https == self.connection.is_tls).then_some(self.connection.port);
        context.ingress = Some(IngressOrigin {
            is_https: client.is_https,
            port: authority.port_u16().or(listener_port),
        });
        // Loaded before the policies, which are published first: they are never older than the routes.
        let (gateway, filter) = (Arc::clone(&self.state.gateway.load()), &self.state.filter);
        let origin = || describe_origin(&self.connection, client);
        // A preflight request has no credentials, and its rule answers it without a backend.
        let is_preflight = call.head.method == Method::OPTIONS
            && self
                .find_rule(&gateway, client, &call.head, &authority, None)
                .is_some_and(|rule| route_action::is_cors_preflight(&rule.entry.rule, call));
        let admitted = match check_declared_length(call, body.bytes_max) {
            Ok(()) if filter.has_policies() && !is_preflight => {
                Box::pin(filter.admit_request(origin(), call, body, respond)).await
            }
            Ok(()) if is_preflight => Box::pin(filter.admit_preflight(origin(), &call.head)).await,
            Ok(()) => Ok(None),
            Err(denial) => Err(denial.into()),
        };
        let verified = admitted.as_ref().ok().and_then(Option::as_ref);
        let decision = match_request(&gateway, &self.connection, client, &call.head, &authority, verified);
        if let (Err(_), Ok(EdgeDecision::Rule(rule, _))) = (&admitted, decision) {
            *selected = Some(Arc::clone(rule));
        }
        let token = admitted?;
        let admitted = AdmittedRequest::new(client, &call.head, authority.clone(), token);
        let (rule, matched) = match decision.map_err(bad_request)? {
            EdgeDecision::Rule(rule, matched) => (&**selected.insert(Arc::clone(rule)), matched),
            EdgeDecision::RedirectToHttps => return Box::pin(redirect_to_https(&authority, call, respond)).await,
            EdgeDecision::Misdirected => return Err(self.refuse_misdirected(&gateway, respond)),
            EdgeDecision::NotFound => return Err(no_rule(StatusCode::NOT_FOUND, GRPC_UNIMPLEMENTED)),
        };
        if rule.external_auth().is_some() && !is_preflight {
            context.set_rule(&rule.entry);
            Box::pin(filter.apply_external_auth(&self.local, rule, &origin(), call, body, respond)).await?;
        }
        if rule.has_pools() && !is_preflight {
            let own: (&EdgeFilter, &OutboundWorker) = (filter, &self.local);
            Box::pin(pick_endpoints(own, rule, origin(), call, body, respond, context)).await?;
        }
        if call.upgrade.is_some() {
            call.head.headers.remove(UPGRADE);
        }
        if let Some(protocol) = choose_opaque_port_protocol(rule) {
            call.head.extensions.insert(protocol);
        }
        respond.inner_mut().edits = call.head.extensions.remove();
        let body = match respond.inner_mut().grpc_web.is_some() && self.expects_grpc(&gateway, rule, &authority) {
            true => GrpcWebBody::translate_request(&mut call.head.headers, body),
            false => GrpcWebBody::unchanged(body),
        };
        // A stream can last for days, and must not keep the whole table of its first day.
        let matched = matched.and_then(|test| rule.entry.matches().find(|own| std::ptr::eq(*own, test)));
        drop(gateway);
        let entry = &rule.entry;
        let (rule, is_watched) = (
            (MatchedRule { entry, matched }, &admitted.backend),
            call.is_grpc || call.upgrade.is_some(),
        );
        let forwarded = pin!(ingress::forward_by_rule(
            self.state.outbound.dispatcher(self.worker),
            rule,
            authority,
            call,
            body,
            respond,
            context
        ));
        let result = run_until_revoked(forwarded, is_watched, || self.wait_until_revoked(&admitted)).await;
        result
            .unwrap_or(Err(OutboundRequestError::ResponseReset))
            .map_err(EdgeError::Forwarding)
    }

    fn find_rule<'a>(
        &self,
        gateway: &'a CompiledGateway,
        client: IngressClient,
        head: &Parts,
        authority: &Authority,
        token: Option<&JwtClaims>,
    ) -> Option<&'a EdgeRule> {
        match match_request(gateway, &self.connection, client, head, authority, token) {
            Ok(EdgeDecision::Rule(rule, _)) => Some(rule),
            _ => None,
        }
    }

    /// Whether gRPC-Web must be translated. Any other backend may speak it itself.
    fn expects_grpc(&self, gateway: &CompiledGateway, rule: &EdgeRule, authority: &Authority) -> bool {
        let listener = gateway
            .port(self.connection.port)
            .and_then(|port| port.listener_for(Some(authority.host())));
        listener.is_some_and(|listener| listener.translates_grpc_web)
            || rule.route().kind() == "GRPCRoute"
            || rule.entry.destinations().all(|to| match to {
                Destination::Service(it) => it.protocol == Protocol::Grpc,
                Destination::External(it) => it.is_http2,
            })
    }

    /// Completes when a policy denies the request, or it has not been routed to its backend for the grace period.
    async fn wait_until_revoked(&self, request: &AdmittedRequest) {
        let (state, origin) = (&self.state, describe_origin(&self.connection, request.client));
        let is_routed = |gateway: &_| {
            let rule = self.find_rule(
                gateway,
                request.client,
                &request.head,
                &request.authority,
                request.token.as_ref(),
            );
            rule.is_some_and(|rule| {
                request
                    .backend
                    .get()
                    .is_none_or(|route| rule.has_backend(&route.target))
            })
        };
        tokio::select! {
            () = state.filter.wait_until_denied(&origin, &request.head, request.token.as_ref()) => {}
            () = state.gateway.wait_until_unrouted(state.route_grace, is_routed) => {}
        }
    }

    /// Also retires a connection that would never get anything but 421, since few clients leave it by themselves.
    fn refuse_misdirected(&self, gateway: &CompiledGateway, respond: &mut impl ResponseWriter) -> EdgeError {
        let EdgeConnection {
            port,
            server_name,
            listener,
            ..
        } = &self.connection;
        if gateway.is_connection_stale(*port, server_name.as_deref(), listener.as_deref()) {
            respond.close_after_response();
            self.retire.trigger();
        }
        no_rule(StatusCode::MISDIRECTED_REQUEST, GRPC_UNAVAILABLE)
    }
}

/// Returns the request's authority and normalizes its path. An error is the reason for a 400 response.
fn validate_request(call: &mut ProxyRequest) -> Result<Authority, &'static str> {
    if call.is_tunnel() {
        return Err("an ingress does not accept CONNECT");
    }
    let authority = request_target::parse_request_authority(&call.head, false, None)?;
    // Policies, providers and routes must all see the same host.
    if !headers::is_valid_host(authority.as_str().as_bytes()) {
        return Err("malformed host; write name or name:port");
    }
    if call.head.uri.authority().is_some() {
        call.head.headers.remove(HOST);
    }
    if !call.head.uri.path().starts_with('/') {
        return Err("the path does not begin with /");
    }
    request_target::normalize_path(&mut call.head)?;
    if let Some(offered) = &call.upgrade {
        // After an upgrade to HTTP/2 or TLS, requests would pass unfiltered.
        let protocol = headers::select_upgrade_protocol(offered).ok_or("upgrading to this protocol is not allowed")?;
        // Policies and rules see an upgrade as HTTP/1 writes it, whatever the client's version.
        call.head.headers.insert(UPGRADE, protocol.clone());
        call.upgrade = Some(protocol);
        if call.head.method == Method::CONNECT {
            call.head.method = Method::GET;
        }
    }
    Ok(authority)
}

/// Routes a request with a normalized path. An error is the reason for a 400 response.
fn match_request<'a>(
    gateway: &'a CompiledGateway,
    connection: &EdgeConnection,
    client: IngressClient,
    head: &Parts,
    authority: &Authority,
    token: Option<&JwtClaims>,
) -> Result<EdgeDecision<'a>, &'static str> {
    let (port, listener) = (connection.port, connection.listener.as_deref());
    let request = request_target::request_attributes(head, authority.as_str());
    gateway.route_authenticated_request(port, listener, client.is_https, &request, token)
}

/// The route's kind decides. If the request did, any client could make a backend fail until it is ejected.
fn choose_opaque_port_protocol(rule: &EdgeRule) -> Option<OpaquePortProtocol> {
    let mut targets = rule.entry.targets.iter().chain(&rule.entry.mirrors).flatten();
    let has_opaque_port = targets.any(|target| !target.protocol.is_http());
    has_opaque_port.then(|| match rule.route().kind() {
        "GRPCRoute" => OpaquePortProtocol(Protocol::Grpc),
        _ => OpaquePortProtocol(Protocol::Http),
    })
}

fn bad_request(reason: &str) -> EdgeError {
    EdgeError::Forwarding(OutboundError::bad_request(reason).into())
}

fn no_rule(status: StatusCode, grpc_status: u16) -> EdgeError {
    DenialResponse::new(
        status,
        grpc_status,
        Reason::NoRule,
        "isthmus: no rule matches the request\n".to_owned(),
    )
    .into()
}

async fn redirect_to_https(
    authority: &Authority,
    call: &ProxyRequest,
    respond: &mut impl ResponseWriter,
) -> Result<(), EdgeError> {
    let target = call.head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let location = HeaderValue::from_bytes(format!("https://{}{target}", authority.host()).as_bytes());
    let mut head = exchange::new_response_head(StatusCode::MOVED_PERMANENTLY);
    head.headers
        .insert(LOCATION, location.map_err(|_| bad_request("malformed request target"))?);
    let sent = exchange::send_local_reply(respond, head, String::new()).await;
    sent.map_err(|_| EdgeError::Forwarding(OutboundRequestError::ClientDisconnected))
}

async fn send_denial(
    denial: DenialResponse,
    rule: Option<&EdgeRule>,
    call: &ProxyRequest,
    body: &mut impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    if !body.is_cheap_to_discard() {
        respond.close_after_response();
    }
    let has_provider_text = denial.has_provider_text;
    let (mut head, text) = denial.into_response(call.is_grpc);
    if let Some(rule) = rule {
        route_action::add_cors_to_denial(&rule.entry.rule, call, &mut head);
    }
    if has_provider_text {
        head.extensions
            .insert(ProviderBody(head.headers.get(CONTENT_TYPE).cloned()));
    }
    let sent = exchange::send_local_reply(respond, head, text).await;
    sent.map_err(|_| OutboundRequestError::ClientDisconnected)
}

#[cfg(test)]
mod tests {
    use http::Request;
    use mesh::edge::GatewaySelector;
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::ProxyTestMesh;

    fn validate(method: Method, target: &str) -> Result<String, &'static str> {
        let request = Request::builder()
            .method(method)
            .uri(target)
            .header("host", "shop.example");
        let mut call = ProxyRequest::new(request.body(()).unwrap().into_parts().0, None);
        validate_request(&mut call).map(|authority| format!("{authority}{}", call.head.uri))
    }

    #[test]
    fn paths_are_normalized_and_tunnels_refused() {
        assert_eq!(
            validate(Method::GET, "/public/%2e%2e/admin?x=..").unwrap(),
            "shop.example/admin?x=.."
        );
        assert!(validate(Method::CONNECT, "pay.shop:80").is_err());
        assert!(validate(Method::OPTIONS, "*").is_err());
    }

    #[test]
    fn http2_upgrade_is_filtered_as_a_get() {
        let upgrade = |protocol| {
            let request = Request::connect("https://shop.example/chat").version(http::Version::HTTP_2);
            let head = request.body(()).unwrap().into_parts().0;
            let mut call = ProxyRequest::new(head, Some(HeaderValue::from_static(protocol)));
            validate_request(&mut call).map(|_| format!("{} {:?}", call.head.method, call.head.headers[UPGRADE]))
        };
        assert_eq!(upgrade("websocket").unwrap(), "GET \"websocket\"");
        assert!(upgrade("h2c").is_err());
    }

    #[test]
    fn policies_and_routes_cannot_see_different_hosts() {
        assert!(validate(Method::GET, "http://admin.example:x/").is_err());
        assert!(validate(Method::GET, "http://admin.example:8080/").is_ok());
        let request = Request::get("http://admin.example/").header(HOST, "shop.example");
        let mut call = ProxyRequest::new(request.body(()).unwrap().into_parts().0, None);
        assert_eq!(validate_request(&mut call).unwrap().as_str(), "admin.example");
        assert!(!call.head.headers.contains_key(HOST));
    }

    /// Compiles a Gateway with one route.
    fn compile(kind: &str, rules: &Value) -> CompiledGateway {
        let (mut mesh, api) = (ProxyTestMesh::new(), "gateway.networking.k8s.io/v1");
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        let gateway = json!({"gatewayClassName": "isthmus", "listeners": [listener]});
        mesh.put_object(api, "Gateway", "public", &gateway);
        let route = json!({"parentRefs": [{"name": "public"}], "rules": rules});
        mesh.put_object(api, kind, "all", &route);
        mesh.publish_catalog_view();
        let selector = GatewaySelector::Gateway("shop".parse().unwrap(), "public".into());
        CompiledGateway::new(selector).with_view(&mesh.views.load())
    }

    /// Returns the rule for a path, or `None` if the request is refused.
    fn find_rule<'a>(gateway: &'a CompiledGateway, path: &str) -> Option<&'a EdgeRule> {
        let connection = EdgeConnection {
            port: 80,
            local: "192.0.2.1:80".parse().unwrap(),
            client: "192.0.2.7:40000".parse().unwrap(),
            is_tls: false,
            server_name: None,
            listener: None,
            client_certificate: None,
            caller: None,
        };
        let client = IngressClient {
            address: connection.client.ip(),
            is_https: false,
        };
        let head = Request::get(path).body(()).unwrap().into_parts().0;
        match match_request(
            gateway,
            &connection,
            client,
            &head,
            &Authority::from_static("shop.example"),
            None,
        )
        .ok()?
        {
            EdgeDecision::Rule(rule, _) => Some(&**rule),
            other => panic!("{path}: {other:?}"),
        }
    }

    #[tokio::test]
    async fn escapes_lead_neither_around_a_rule_nor_out_of_a_rewritten_prefix() {
        let backends = json!([{"name": "pay", "port": 80}]);
        let rule = |prefix: &str| json!({"matches": [{"path": {"value": prefix}}], "backendRefs": backends});
        let (mut rest, change) = (
            rule("/"),
            json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/site/"}),
        );
        rest["filters"] = json!([{"type": "URLRewrite", "urlRewrite": {"path": change}}]);
        let gateway = compile(
            "HTTPRoute",
            &json!([
                rule("/users:delete"),
                rule("/a%20b"),
                rule("/git"),
                rest,
                rule("/caf%C3%A9")
            ]),
        );
        for (path, expected) in [
            ("/users:delete", Some("rule 1")),
            ("/users%3Adelete", None),
            ("//users:delete", None),
            ("/git/..;/users:delete", None),
            ("/caf%c3%a9/menu", Some("rule 5")),
            ("//caf%c3%a9", None),
            ("/a%20b", Some("rule 2")),
            ("/git/a%2Fb/..%2Fc", Some("rule 3")),
            ("/x%2Fy..z%20", Some("rule 4")),
            ("/..%2Fprivate", None),
            ("/..;/private", None),
        ] {
            let name = find_rule(&gateway, path).map(|rule| rule.entry.rule.name.as_str());
            assert_eq!(name, expected, "{path}");
        }
    }

    #[tokio::test]
    async fn kind_of_route_decides_the_protocol_of_an_opaque_port() {
        for (kind, name, port, expected) in [
            ("HTTPRoute", "db", 5432, Some(Protocol::Http)),
            ("GRPCRoute", "db", 5432, Some(Protocol::Grpc)),
            ("GRPCRoute", "pay", 80, None),
        ] {
            let gateway = compile(kind, &json!([{"backendRefs": [{"name": name, "port": port}]}]));
            let chosen = choose_opaque_port_protocol(find_rule(&gateway, "/a.B/C").unwrap());
            assert_eq!(chosen.map(|it| it.0), expected, "{kind} {name}");
        }
    }

    #[tokio::test]
    async fn ambiguous_path_is_served_if_all_readings_are_treated_alike() {
        let rule = |kind: &str, path: &str, name: &str| {
            let backends = json!([{"name": name, "port": 80}]);
            json!({"matches": [{"path": {"type": kind, "value": path}}], "backendRefs": backends})
        };
        let mut tagged = rule("PathPrefix", "/tagged", "pay");
        let change = json!({"remove": ["x-role"]});
        tagged["filters"] = json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": change}]);
        let rules = [
            rule("RegularExpression", "/projects/[^/]+", "pay"),
            rule("Exact", "/login", "pay"),
            rule("PathPrefix", "/api", "pay"),
            rule("PathPrefix", "/admin", "other"),
            rule("PathPrefix", "/admin/help", "pay"),
            rule("PathPrefix", "/", "pay"),
            tagged,
        ];
        let gateway = compile("HTTPRoute", &json!(rules));
        for path in ["/projects/a%2Fb", "/login;jsessionid=1", "//api"] {
            assert!(find_rule(&gateway, path).is_some(), "{path}");
        }
        for path in ["//admin", "/admin;x", "//admin/help;x", "//tagged", "/api/..%2Flogin"] {
            assert!(find_rule(&gateway, path).is_none(), "{path}");
        }
        let narrow = compile("HTTPRoute", &json!([rules[0]]));
        assert!(find_rule(&narrow, "/projects/a%2Fsecrets").is_some());
        assert!(find_rule(&narrow, "/projects/..%2Fsecrets").is_none());
        let styles = compile("HTTPRoute", &json!([rule("RegularExpression", "/.*[.]css", "pay")]));
        for (path, is_served) in [("/a;v=1/b.css", true), ("/admin;.css", false), ("/admin%3B.css", false)] {
            assert_eq!(find_rule(&styles, path).is_some(), is_served, "{path}");
        }
        let mut guarded = rule("Exact", "/projects/a/secrets", "pay");
        guarded["matches"][0]["headers"] = json!([{"name": "x-key", "value": "1"}]);
        let gateway = compile("HTTPRoute", &json!([rules[0], guarded]));
        assert!(find_rule(&gateway, "/projects/a%2Fb").is_some());
        assert!(find_rule(&gateway, "/projects/a%2Fsecrets").is_none());
    }
}
