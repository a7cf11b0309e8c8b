//! A service's recent callers, and the callers that its policies allow but that never called. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{
    identity::TrustDomain,
    model::{ConfigObject, Labels},
    rules::access::{AccessPolicies, AccessRequest, PolicyWorkload},
    traffic::{TrafficCaller, TrafficEdge},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::words::iter_json_array;
use crate::cmd::{monitor::top::gather::TrafficStats, security::access};

/// The fields of an AuthorizationPolicy `source` that identify callers by their certificates.
const IDENTITY_FIELDS: [&str; 4] = ["principals", "serviceAccounts", "namespaces", "trustDomains"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct CallerRequestCount {
    /// The caller: an account such as `shop/web`, a SPIFFE ID of another region or of a whole trust domain, or `none` without mutual TLS.
    pub(super) caller: String,
    pub(super) requests: u64,
}

/// All callers of a service.
pub(super) struct ServiceCallers {
    /// The trust domain that `cluster.local` refers to.
    local_domain: TrustDomain,
    requests: BTreeMap<TrafficCaller, u64>,
}

/// Requests by service name and caller.
type RequestsByService = BTreeMap<String, BTreeMap<TrafficCaller, u64>>;

/// Adds up the requests of each caller to each service.
pub(super) fn sum_caller_requests(edges: &BTreeMap<TrafficEdge, TrafficStats>) -> RequestsByService {
    let mut requests = RequestsByService::new();
    for (edge, measured) in edges {
        let callers = requests.entry(edge.callee.service.to_string()).or_default();
        *callers.entry(edge.caller.clone()).or_default() += measured.counts.requests();
    }
    requests
}

impl ServiceCallers {
    pub(super) fn for_service(service: &str, requests: &RequestsByService, local_domain: TrustDomain) -> Self {
        let requests = requests.get(service).cloned().unwrap_or_default();
        Self { local_domain, requests }
    }

    /// Lists callers, busiest first.
    pub(super) fn list_busiest_first(&self) -> Vec<CallerRequestCount> {
        let called = |(caller, requests): (&TrafficCaller, &u64)| CallerRequestCount {
            caller: caller.to_string(),
            requests: *requests,
        };
        let mut list: Vec<_> = self.requests.iter().map(called).collect();
        list.sort_by_key(|called| std::cmp::Reverse(called.requests));
        list
    }

    /// The identities in an ALLOW rule that match no observed caller.
    pub(super) fn unused_identities(&self, policy: &ConfigObject, rule: &Value) -> Vec<String> {
        let sources = iter_json_array(&rule["from"]).map(|from| &from["source"]);
        let names = sources.flat_map(|source| {
            let names_in = |field| iter_json_array(&source[field]).map(move |name| (field, name));
            IDENTITY_FIELDS.into_iter().flat_map(names_in)
        });
        let idle = names.filter(|(field, name)| !self.matches_any_caller(policy, field, name));
        idle.filter_map(|(_, name)| name.as_str().map(str::to_owned)).collect()
    }

    /// Whether a policy with only this identity would allow any observed caller.
    fn matches_any_caller(&self, policy: &ConfigObject, field: &str, name: &Value) -> bool {
        // Any client of a foreign trust domain may have been the caller.
        let named_domain = name.as_str().and_then(|name| name.split('/').next());
        let mut domains = self.requests.keys().filter_map(TrafficCaller::aggregated_domain);
        if field == "principals" && domains.any(|domain| Some(domain.as_str()) == named_domain) {
            return true;
        }
        let id = &policy.id;
        let body = json!({
            "apiVersion": "security.istio.io/v1", "kind": id.kind(),
            "metadata": {"name": id.name(), "namespace": id.namespace().as_str()},
            "spec": {"rules": [{"from": [{"source": {field: [name]}}]}]},
        });
        let alone = ConfigObject {
            body: body.to_string().into(),
            ..policy.clone()
        };
        let workload = PolicyWorkload {
            namespace: id.namespace().clone(),
            labels: Labels::default(),
            mesh: vec![self.local_domain.clone()],
        };
        let view = access::build_catalog_view(id.region().as_str(), std::iter::once(alone));
        let Some(access) = view.ok().and_then(|view| AccessPolicies::compile(&view, &workload)) else {
            return true; // a newer version accepted this policy, so assume that it matches a caller
        };
        let lets_in = |caller: &TrafficCaller| {
            let id = caller.id(&self.local_domain);
            let call = AccessRequest {
                caller: id.as_ref(),
                ..AccessRequest::default()
            };
            access.evaluate(&call).denial_reason().is_none()
        };
        self.requests.keys().any(lets_in)
    }
}
