//! Finds policies that allow more than they appear to. Uses the proxies' authorization code, as `isthmus why` does.
//! Deterministic, no I/O.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use http::HeaderMap;
use mesh::{
    identity::{SpiffeId, TrustDomain},
    model::{ObjectId, View},
    rules::{
        ParsedObject, Spec,
        access::{
            AccessDecision, AccessPrediction, AccessRequest, Authorizer, EffectiveMtlsModes, HttpAttributes, JwtClaims,
            MtlsMode, NormalizedPath, PeerAuthenticationSpec, PolicyAction, PolicyWorkload, UnspecifiedMode,
        },
    },
};

use crate::cmd::security::access;

/// Describes a policy that allows plaintext callers. Scripts match this exact text in the JSON report.
const ALLOWS_PLAINTEXT: &str = "lets in callers without mutual TLS";
/// A documentation address (TEST-NET-1), which no real policy should match.
const UNKNOWN_CALLER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A service's workloads and the access policies that select them.
pub(super) struct ServicePolicies<'a> {
    pub(super) view: &'a View,
    /// The access policies that select the service's workloads.
    pub(super) selecting: &'a [&'a Arc<ParsedObject>],
    pub(super) workloads: &'a [PolicyWorkload],
    /// Holds `true` if the service has an HTTP port and `false` if it has an opaque TCP port. Policies can match more
    /// attributes on HTTP.
    pub(super) ports: BTreeSet<bool>,
    /// The trust domain that `cluster.local` refers to.
    pub(super) local_domain: &'a TrustDomain,
}

impl ServicePolicies<'_> {
    /// Describes each way in which the policies allow more than they appear to, with the object that causes it.
    pub(super) fn find_overly_permissive(&self) -> Vec<(&'static str, &ObjectId)> {
        let mut found = Vec::new();
        for parsed in self.selecting {
            let id = &parsed.object.id;
            match &parsed.rule {
                Spec::Policy(policy) if policy.is_dry => found.push(("is a dry run and denies nothing", id)),
                Spec::Policy(policy) if policy.action == PolicyAction::Allow => {
                    let workloads = self.workloads.iter();
                    let authorizers = workloads.filter(|workload| workload.labels.has_all(&policy.selector));
                    let authorizers: Vec<_> = authorizers
                        .filter_map(|workload| self.compile_authorizer(Some(id), workload))
                        .collect();
                    let stranger = self.unlisted_spiffe_id();
                    let takes = |caller| authorizers.iter().any(|authorizer| self.may_allow(authorizer, caller));
                    match (takes(None), takes(Some(&stranger))) {
                        (true, true) => found.push(("allows unlisted callers, even without mutual TLS", id)),
                        (true, false) => found.push((ALLOWS_PLAINTEXT, id)),
                        (false, true) => found.push(("allows unlisted callers", id)),
                        (false, false) => {}
                    }
                }
                Spec::PeerMode(object) => {
                    let is_permissive = |workload: &&PolicyWorkload| self.disables_strict_mtls(id, object, workload);
                    let mut workloads = self.workloads.iter().filter(is_permissive);
                    let is_open = |authorizer: Authorizer| self.may_allow(&authorizer, None);
                    if workloads.any(|workload| self.compile_authorizer(None, workload).is_some_and(is_open)) {
                        found.push((ALLOWS_PLAINTEXT, id));
                    }
                }
                _ => {}
            }
        }
        found
    }

    /// Compiles a workload's authorizer. With `only`, all other ALLOW policies are dropped, so that one is evaluated
    /// alone.
    fn compile_authorizer(&self, only: Option<&ObjectId>, workload: &PolicyWorkload) -> Option<Authorizer> {
        let counts = |parsed: &&&Arc<ParsedObject>| match &parsed.rule {
            Spec::Policy(policy) if policy.action == PolicyAction::Allow => {
                only.is_none_or(|only| *only == parsed.object.id)
            }
            _ => true,
        };
        let objects = self.selecting.iter().filter(counts).map(|parsed| {
            let mut object = parsed.object.clone();
            // The policy is known to apply, and this view has no Services to resolve its targets with.
            if !parsed.rule.target_services().is_empty()
                && let Ok(mut body) = serde_json::from_str::<serde_json::Value>(&object.body)
                && let Some(spec) = body["spec"].as_object_mut()
            {
                spec.retain(|key, _| !key.starts_with("targetRef"));
                object.body = body.to_string().into();
            }
            object
        });
        let view = access::build_catalog_view(self.view.region()?.as_str(), objects).ok()?;
        Some(Authorizer::compile(&view, workload))
    }

    /// Whether any request from this caller could be allowed. External providers may still deny it.
    fn may_allow(&self, authorizer: &Authorizer, caller: Option<&SpiffeId>) -> bool {
        let (path, headers, nobody) = (NormalizedPath::new(""), HeaderMap::new(), JwtClaims::default());
        let request = HttpAttributes {
            method: "",
            host: "",
            path: &path,
            headers: &headers,
            token: caller.map(|_| &nobody),
        };
        self.ports.iter().any(|is_http| {
            let decision = authorizer.predict(&AccessRequest {
                caller,
                from: caller.map(|_| UNKNOWN_CALLER_IP),
                request: is_http.then_some(request),
                unsaid: UnspecifiedMode::For,
                ..AccessRequest::default()
            });
            !matches!(decision, AccessPrediction::Sure(AccessDecision::Refused(_)))
        })
    }

    /// Returns a SPIFFE ID that no real workload has, to test whether a policy allows unlisted callers.
    fn unlisted_spiffe_id(&self) -> SpiffeId {
        let (namespace, account) = ("no-such-namespace".parse(), "no-such-account".parse());
        self.local_domain
            .workload_id(&namespace.expect("is a label"), &account.expect("is a label"))
    }

    /// Whether this object makes mutual TLS optional on some port of the workload.
    fn disables_strict_mtls(&self, id: &ObjectId, object: &PeerAuthenticationSpec, workload: &PolicyWorkload) -> bool {
        let modes = EffectiveMtlsModes::compile(self.view, workload);
        // Port 0 is never listed, so it stands for all unlisted ports.
        let mut ports = object.ports.keys().chain([&0]);
        ports.any(|port| {
            let asked = modes.for_port(*port);
            asked.is_some_and(|(mode, by)| *mode != MtlsMode::Strict && **by == *id.to_string())
        })
    }
}

#[cfg(test)]
mod tests {
    use mesh::{model::Labels, rules::access::objects_in_scope};
    use serde_json::{Value, json};

    use super::*;
    use crate::cmd::security::access::testing::build_test_object;

    /// Lists the overly permissive policies of an HTTP service that has these objects, each given as kind and `spec`.
    fn list_overly_permissive(objects: &[(&str, Value)]) -> Vec<String> {
        let named = |(at, (kind, spec)): (usize, &(&str, Value))| build_test_object(0, kind, &format!("no-{at}"), spec);
        let view = access::build_catalog_view("eu", objects.iter().enumerate().map(named)).unwrap();
        let own = TrustDomain::parse("eu").unwrap();
        let workload = PolicyWorkload {
            namespace: "shop".parse().unwrap(),
            labels: Labels::default(),
            mesh: vec![own.clone()],
        };
        let guarded = ServicePolicies {
            view: &view,
            selecting: &objects_in_scope(&view, &workload.namespace),
            workloads: &[workload],
            ports: [true].into(),
            local_domain: &own,
        };
        let found = guarded.find_overly_permissive().into_iter();
        found.map(|(what, by)| format!("{} {what}", by.name())).collect()
    }

    const NONE: [&str; 0] = [];
    const POLICY: &str = "AuthorizationPolicy";
    const MODE: &str = "PeerAuthentication";

    #[test]
    fn exceptions_depend_on_effect_not_rule_syntax() {
        let web = "cluster.local/ns/shop/sa/web";
        let but_web = json!({"rules": [{"from": [{"source": {"notPrincipals": [web]}}]}]});
        let only_web = json!({"rules": [{"when": [{"key": "source.principal", "values": [web]}]}]});
        let strict = (MODE, json!({"mtls": {"mode": "STRICT"}}));
        let open = "no-0 allows unlisted callers, even without mutual TLS";
        assert_eq!(list_overly_permissive(&[(POLICY, but_web.clone())]), [open]);
        assert_eq!(list_overly_permissive(&[(POLICY, json!({"rules": [{}]}))]), [open]);
        assert_eq!(list_overly_permissive(&[(POLICY, only_web.clone())]), NONE);
        assert_eq!(
            list_overly_permissive(&[(POLICY, but_web.clone()), strict]),
            ["no-0 allows unlisted callers"]
        );
        let denied = json!({"action": "DENY", "rules": [{"from": [{"source": {"notPrincipals": [web]}}]}]});
        assert_eq!(
            list_overly_permissive(&[(POLICY, but_web.clone()), (POLICY, denied)]),
            NONE
        );
        assert_eq!(
            list_overly_permissive(&[(POLICY, only_web), (POLICY, but_web)]),
            [open.replace("no-0", "no-1")]
        );
    }

    #[test]
    fn permissive_port_is_an_exception_only_if_plaintext_is_allowed() {
        let permissive = (MODE, json!({"mtls": {"mode": "PERMISSIVE"}}));
        assert_eq!(
            list_overly_permissive(std::slice::from_ref(&permissive)),
            ["no-0 lets in callers without mutual TLS"]
        );
        let any_account = (
            POLICY,
            json!({"rules": [{"from": [{"source": {"namespaces": ["shop"]}}]}]}),
        );
        assert_eq!(list_overly_permissive(&[permissive, any_account]), NONE);
    }
}
