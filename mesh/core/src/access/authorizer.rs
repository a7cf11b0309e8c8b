//! Predicts whether a workload's proxy would allow a request. The query may leave attributes such as the path
//! unspecified; the result then says whether they matter. Deterministic, no I/O.

use http::HeaderMap;

use std::{fmt, net::SocketAddr};

use super::{AccessDecision, AccessPolicies, DecisionReason, EffectiveMtlsModes, PolicyWorkload, UndecidedAttributes};
use crate::{
    codes::CallVerdict,
    model::Endpoint,
    rules::access::{AccessRequest, HttpAttributes, JwtClaims, NormalizedPath, UnspecifiedMode},
    spiffe::{SpiffeId, TrustDomain},
    view::View,
};

/// The predicted authorization result of a partially specified request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessPrediction {
    /// The result does not depend on the unspecified attributes.
    Sure(AccessDecision),
    /// The external authorization provider of this rule decides.
    Asked(DecisionReason),
    /// The result depends on unspecified attributes.
    Open(UndecidedAttributes),
}

impl AccessPrediction {
    /// Returns a stable, machine-readable name for the result.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Sure(AccessDecision::Refused(_)) => CallVerdict::Refused.code(),
            Self::Sure(_) => CallVerdict::Allowed.code(),
            Self::Asked(_) => CallVerdict::Asked.code(),
            Self::Open(_) => CallVerdict::Depends.code(),
        }
    }
}

/// Formats the reason for the result.
impl fmt::Display for AccessPrediction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sure(AccessDecision::Free) => f.write_str("no ALLOW policy is for it"),
            Self::Sure(AccessDecision::Allowed(reason) | AccessDecision::Refused(reason)) | Self::Asked(reason) => {
                reason.fmt(f)
            }
            Self::Open(UndecidedAttributes { on, by }) => {
                let on: Vec<_> = on.iter().map(String::as_str).collect();
                write!(f, "{}: {}", on.join(" and "), by.join("; "))
            }
        }
    }
}

/// Evaluates all peer authentication and authorization policies of one workload.
#[derive(Clone, Debug, Default)]
pub struct Authorizer {
    modes: EffectiveMtlsModes,
    access: AccessPolicies,
}

impl Authorizer {
    /// Compiles the policies in `view` that apply to `workload`.
    #[must_use]
    pub fn compile(view: &View, workload: &PolicyWorkload) -> Self {
        Self {
            modes: EffectiveMtlsModes::compile(view, workload),
            access: AccessPolicies::compile(view, workload).unwrap_or_default(),
        }
    }

    /// Compiles the policies of an ingress, at which no PeerAuthentication applies. Returns `None` if there are none.
    #[must_use]
    pub fn compile_for_ingress(view: &View, workload: &PolicyWorkload, gateway: Option<&str>) -> Option<Self> {
        Some(Self {
            modes: EffectiveMtlsModes::default(),
            access: AccessPolicies::compile_for_ingress(view, workload, gateway)?,
        })
    }

    /// The authorizer as it would be if `peer` were the same mesh.
    pub(super) fn with_same_mesh(&self, peer: &TrustDomain) -> Self {
        let mut changed = self.clone();
        changed.access.mesh.peers.push(peer.clone());
        changed
    }

    /// Predicts the result for a request. See [`UnspecifiedMode`] for how unspecified attributes are handled.
    #[must_use]
    pub fn predict(&self, call: &AccessRequest<'_>) -> AccessPrediction {
        // Without any JWT issuer no request can have claims, so treat an unspecified token as empty.
        let unread = JwtClaims::default();
        let mut call = *call;
        if let Some(request) = &mut call.request
            && self.access.issuers().is_empty()
        {
            request.token.get_or_insert(&unread);
        }
        let (best, worst) = match call.unsaid {
            UnspecifiedMode::Absent => (call, call),
            _ => (
                call.with_unspecified(UnspecifiedMode::For),
                call.with_unspecified(UnspecifiedMode::Against),
            ),
        };
        let refused = self.evaluate(&best);
        if matches!(refused, AccessDecision::Refused(_)) {
            return AccessPrediction::Sure(refused);
        }
        let (judged, provider_rule) = (self.evaluate(&worst), self.matching_ext_authz_rule(&best));
        if matches!(judged, AccessDecision::Refused(_))
            || provider_rule.is_none() && self.matching_ext_authz_rule(&worst).is_some()
        {
            return AccessPrediction::Open(self.undecided_attributes(&call));
        }
        provider_rule.map_or(AccessPrediction::Sure(judged), AccessPrediction::Asked)
    }

    /// Predicts the result for a request or connection of which at most the client and the destination are known.
    pub(crate) fn predict_for(&self, caller: &SpiffeId, to: Option<SocketAddr>, is_http: bool) -> AccessPrediction {
        let any_request = HttpAttributes {
            method: "",
            host: "",
            path: &NormalizedPath::new(""),
            headers: &HeaderMap::new(),
            token: None,
        };
        self.predict(&AccessRequest {
            caller: Some(caller),
            to,
            request: is_http.then_some(any_request),
            unsaid: UnspecifiedMode::For,
            ..AccessRequest::default()
        })
    }

    /// Whether a request that `earlier` allows may be denied now. `call` has what is known about it, if anything.
    #[doc(hidden)]
    #[must_use]
    pub fn may_deny_more(&self, earlier: &Self, call: Option<&AccessRequest<'_>>) -> bool {
        let port = call.and_then(|it| it.to).map(|to| to.port());
        let becomes_strict = call.is_none_or(|it| it.caller.is_none()) && self.modes.is_stricter(&earlier.modes, port);
        becomes_strict || self.access.may_deny_more(&earlier.access, call)
    }

    fn evaluate(&self, call: &AccessRequest<'_>) -> AccessDecision {
        let plain = self.modes.plaintext_denial(call);
        plain.map_or_else(|| self.access.evaluate(call), AccessDecision::Refused)
    }

    fn matching_ext_authz_rule(&self, call: &AccessRequest<'_>) -> Option<DecisionReason> {
        self.access.providers(call).into_iter().map(|(_, reason)| reason).next()
    }

    fn undecided_attributes(&self, call: &AccessRequest<'_>) -> UndecidedAttributes {
        let mut open = self.access.undecided_attributes(call);
        let plain = |mode| self.modes.plaintext_denial(&call.with_unspecified(mode));
        if let (None, Some(reason)) = (plain(UnspecifiedMode::For), plain(UnspecifiedMode::Against)) {
            open.on.insert("the application's port".to_owned());
            open.by.push(reason.policy().to_owned());
        }
        open
    }
}

/// Returns the address that an endpoint's application listens on, if a local ServiceSelector specifies it. Otherwise
/// only its proxy knows.
#[must_use]
pub fn find_application_address(view: &View, endpoint: &Endpoint, port: u16) -> Option<SocketAddr> {
    let mut own = view
        .selectors_of(&endpoint.service)
        .filter(|it| endpoint.labels.has_all(&it.labels));
    own.find_map(|it| Some(SocketAddr::new(endpoint.address, it.application_port(port)?)))
}

/// Groups endpoints by workload, so that the same policies apply within each group. Replicas of a service may have
/// different labels.
#[must_use]
pub fn group_by_workload<T>(
    endpoints: impl IntoIterator<Item = T>,
    workload: impl Fn(&T) -> PolicyWorkload,
) -> Vec<(PolicyWorkload, Vec<T>)> {
    let mut sets: Vec<(PolicyWorkload, Vec<T>)> = Vec::new();
    for endpoint in endpoints {
        let workload = workload(&endpoint);
        match sets.iter_mut().find(|(other, _)| *other == workload) {
            Some((_, set)) => set.push(endpoint),
            None => sets.push((workload, vec![endpoint])),
        }
    }
    sets
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use serde_json::{Value, json};

    use super::{
        super::tests::{build_policy, build_view, build_workload},
        *,
    };
    use crate::rules::access::{HttpAttributes, NormalizedPath};
    use crate::spiffe::SpiffeId;

    /// Formats the prediction for a request. An empty method or path is unspecified.
    fn format_prediction(objects: &[Value], caller: Option<&str>, method: &str, path: &str) -> String {
        let authorizer = Authorizer::compile(&build_view(objects), &build_workload());
        let caller = caller.map(|id| SpiffeId::parse(id).unwrap());
        let (path, headers) = (NormalizedPath::new(path), HeaderMap::new());
        let request = HttpAttributes {
            method,
            host: "",
            path: &path,
            headers: &headers,
            token: None,
        };
        let prediction = authorizer.predict(&AccessRequest {
            caller: caller.as_ref(),
            request: Some(request),
            unsaid: UnspecifiedMode::For,
            ..AccessRequest::default()
        });
        format!("{} {prediction}", prediction.code())
    }

    const WEB: Option<&str> = Some("spiffe://eu/ns/shop/sa/web");
    const CART: Option<&str> = Some("spiffe://eu/ns/shop/sa/cart");

    #[test]
    fn unspecified_attribute_is_reported_only_if_decisive() {
        let readers = build_policy(
            "shop",
            "readers",
            json!({"rules": [{
                "from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}],
                "to": [{"operation": {"methods": ["GET"], "paths": ["/pay"]}}],
            }]}),
        );
        let all = [readers];
        for (caller, method, path, expected) in [
            (WEB, "GET", "/pay", "allowed AuthorizationPolicy shop/readers, rule 1"),
            (
                WEB,
                "POST",
                "",
                "refused no rule of AuthorizationPolicy shop/readers allows it",
            ),
            (
                CART,
                "",
                "",
                "refused no rule of AuthorizationPolicy shop/readers allows it",
            ),
            (
                WEB,
                "GET",
                "",
                "depends the path: AuthorizationPolicy shop/readers, rule 1",
            ),
            (
                WEB,
                "",
                "",
                "depends the method and the path: AuthorizationPolicy shop/readers, rule 1",
            ),
        ] {
            assert_eq!(
                format_prediction(&all, caller, method, path),
                expected,
                "{caller:?} {method} {path}"
            );
        }
        assert_eq!(format_prediction(&[], WEB, "", ""), "allowed no ALLOW policy is for it");
    }

    #[test]
    fn deny_on_unspecified_header_is_undecided() {
        let deny =
            json!({"action": "DENY", "rules": [{"when": [{"key": "request.headers[x-debug]", "values": ["*"]}]}]});
        let deny = [build_policy("shop", "no-debug", deny)];
        let expected = "depends the header x-debug: AuthorizationPolicy shop/no-debug, rule 1";
        assert_eq!(format_prediction(&deny, WEB, "GET", "/"), expected);
    }

    #[test]
    fn unspecified_jwt_matters_only_with_request_authentication() {
        let users = json!({"rules": [{"from": [{"source": {"requestPrincipals": ["*"]}}]}]});
        let mut all = vec![build_policy("shop", "users", users)];
        let refused = "refused no rule of AuthorizationPolicy shop/users allows it";
        assert_eq!(format_prediction(&all, WEB, "GET", "/"), refused, "no token is good");
        all.push(json!({
            "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication",
            "metadata": {"name": "users", "namespace": "shop"}, "spec": {"jwtRules": [{"issuer": "https://id.example"}]},
        }));
        let expected = "depends the user's token: AuthorizationPolicy shop/users, rule 1";
        assert_eq!(format_prediction(&all, WEB, "GET", "/"), expected);
    }

    #[test]
    fn plaintext_clients_follow_peer_authentication() {
        let mode = |spec: Value| {
            json!({
                "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
                "metadata": {"name": "default", "namespace": "shop"}, "spec": spec,
            })
        };
        let strict = [mode(json!({"mtls": {"mode": "STRICT"}}))];
        let message = "refused PeerAuthentication shop/default is STRICT, and the caller does not use mutual TLS";
        assert_eq!(format_prediction(&strict, None, "GET", "/"), message);
        assert_eq!(
            format_prediction(&strict, WEB, "GET", "/"),
            "allowed no ALLOW policy is for it"
        );
        let but_one = [mode(json!({
            "selector": {"matchLabels": {"app": "pay"}},
            "mtls": {"mode": "STRICT"}, "portLevelMtls": {"8080": {"mode": "PERMISSIVE"}},
        }))];
        let expected = "depends the application's port: PeerAuthentication shop/default";
        assert_eq!(format_prediction(&but_one, None, "GET", "/"), expected);
    }

    #[test]
    fn only_narrower_policies_may_deny_more() {
        for (action, field, is_narrower) in [
            ("DENY", "paths", true),
            ("ALLOW", "paths", false),
            ("ALLOW", "notPaths", true),
        ] {
            let compile = |name: &str, paths: &[&str]| {
                let spec = json!({"action": action, "rules": [{"to": [{"operation": {field: paths}}]}]});
                Authorizer::compile(&build_view(&[build_policy("shop", name, spec)]), &build_workload())
            };
            let (one, two) = (compile("old", &["/a"]), compile("old", &["/a", "/b"]));
            assert_eq!(two.may_deny_more(&one, None), is_narrower, "{action} {field}");
            assert_eq!(one.may_deny_more(&two, None), !is_narrower, "{action} {field}");
            assert!(one.may_deny_more(&Authorizer::default(), None));
            assert!(!compile("renamed", &["/a"]).may_deny_more(&one, None));
        }
    }

    #[test]
    fn allow_policy_of_a_service_narrows_those_of_the_workload() {
        let selector = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {"name": "pay", "namespace": "shop"},
            "spec": {"selector": {"app": "pay"}, "accounts": ["pay"], "ports": [{"name": "http", "port": 80}]},
        });
        let rules = |paths: &[&str]| json!([{"to": [{"operation": {"paths": paths}}]}]);
        let targeted = json!({"targetRefs": [{"kind": "Service", "name": "pay"}], "rules": rules(&["/a"])});
        for own in [json!([{}]), rules(&["/a", "/b"])] {
            let objects = [
                selector.clone(),
                build_policy("shop", "own", json!({"rules": own})),
                build_policy("shop", "targeted", targeted.clone()),
            ];
            let [wide, narrow] =
                [2_usize, 3].map(|count| Authorizer::compile(&build_view(&objects[..count]), &build_workload()));
            assert!(narrow.may_deny_more(&wide, None), "{own}");
            assert!(!wide.may_deny_more(&narrow, None), "{own}");
            assert!(!narrow.may_deny_more(&narrow, None), "{own}");
        }
    }

    #[test]
    fn closing_one_of_two_plaintext_ports_may_deny_more() {
        let open = json!({"mode": "PERMISSIVE"});
        let [one, two] = [json!({"9090": open}), json!({"9090": open, "5432": open})].map(|ports| {
            let object = json!({
                "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
                "metadata": {"name": "pay", "namespace": "shop"},
                "spec": {
                    "selector": {"matchLabels": {"app": "pay"}}, "mtls": {"mode": "STRICT"}, "portLevelMtls": ports,
                },
            });
            Authorizer::compile(&build_view(&[object]), &build_workload())
        });
        assert!(one.may_deny_more(&two, None));
        assert!(!two.may_deny_more(&one, None));
        assert!(two.may_deny_more(&Authorizer::default(), None));
    }
}
