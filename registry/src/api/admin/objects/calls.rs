//! Predicts which callers a policy change would deny, by evaluating the last hour's traffic with the proxies'
//! authorizer before and after the change. Request attributes are not recorded, so results that depend on them are
//! marked as such. Deterministic, no I/O.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use http::HeaderMap;
use mesh::{
    codes::CallVerdict,
    identity::{SpiffeId, TrustDomain},
    model::{Endpoint, Port, ServiceName},
    rules::{
        Spec,
        access::{
            AccessDecision, AccessPrediction, AccessRequest, Authorizer, HttpAttributes, NormalizedPath,
            PolicyWorkload, UnspecifiedMode, find_application_address, group_by_workload,
        },
    },
    traffic::{TrafficCallee, TrafficCaller, TrafficEdge},
};
use proto::admin::v1 as pb;

use super::effects::ChangePreview;

/// How a policy change affects a caller's currently allowed requests to a service, least severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AccessLoss {
    Depends,
    Partly,
    Refused,
}

/// The loss of access, if any, and the reason to display.
type AccessImpact = (Option<AccessLoss>, String);

impl AccessLoss {
    fn as_str(self) -> &'static str {
        match self {
            Self::Depends => CallVerdict::Depends.code(),
            Self::Partly => CallVerdict::Partly.code(),
            Self::Refused => CallVerdict::Refused.code(),
        }
    }

    fn from_predictions(before: &AccessPrediction, after: &AccessPrediction, may_deny_more: bool) -> Option<Self> {
        let is_refused =
            |answer: &AccessPrediction| matches!(answer, AccessPrediction::Sure(AccessDecision::Refused(_)));
        match (before, after) {
            (before, _) if is_refused(before) => None,
            (AccessPrediction::Sure(_), after) if is_refused(after) => Some(Self::Refused),
            (_, after) if is_refused(after) => Some(Self::Partly),
            _ => may_deny_more.then_some(Self::Depends),
        }
    }
}

/// One port of a group of equivalent endpoints, with its authorizers before and after the change.
struct PortAuthorizers {
    authorizers: Arc<[Authorizer; 2]>,
    to: Option<SocketAddr>,
}

impl PortAuthorizers {
    /// Evaluates the change for a caller, leaving request attributes unspecified.
    fn impact_on(&self, caller: Option<&SpiffeId>) -> AccessImpact {
        let [old, new] = &*self.authorizers;
        if caller.is_some_and(|id| id.path().is_empty()) {
            let unknown = "their SPIFFE IDs, which are not recorded";
            return (
                new.may_deny_more(old, None).then_some(AccessLoss::Depends),
                unknown.to_owned(),
            );
        }
        let path = NormalizedPath::new("");
        let call = AccessRequest {
            caller,
            to: self.to,
            request: Some(HttpAttributes {
                method: "",
                host: "",
                path: &path,
                headers: &HeaderMap::new(),
                token: None,
            }),
            unsaid: UnspecifiedMode::For,
            ..AccessRequest::default()
        };
        let (before, after) = (old.predict(&call), new.predict(&call));
        let loss = AccessLoss::from_predictions(&before, &after, new.may_deny_more(old, Some(&call)));
        match (loss, &after) {
            // No policy denies it, but a RequestAuthentication has changed.
            (Some(AccessLoss::Depends), AccessPrediction::Sure(_)) => (loss, "the user's token".to_owned()),
            _ => (loss, after.to_string()),
        }
    }
}

impl ChangePreview {
    /// Whether the change touches an authorization or authentication policy.
    pub(super) fn affects_access(&self) -> bool {
        let mut rules = self.changed_objects().map(|parsed| &parsed.rule);
        rules.any(|rule| {
            matches!(
                rule,
                Spec::Policy(_) | Spec::PeerMode(_) | Spec::Tokens(_) | Spec::Provider(_) | Spec::SameMesh(_)
            )
        })
    }

    /// Lists callers that would lose access, busiest first. `requests` covers the last hour; `own` is the local trust
    /// domain.
    pub(super) fn denied_callers(&self, requests: &BTreeMap<TrafficEdge, u64>, own: &TrustDomain) -> Vec<pb::CutOff> {
        let mut lost: BTreeMap<(&ServiceName, &TrafficCaller), (u64, Vec<AccessImpact>)> = BTreeMap::new();
        // The traffic is sorted by callee, so cache the authorizers of the current callee.
        let mut ports: (Option<&TrafficCallee>, Vec<PortAuthorizers>) = (None, Vec::new());
        for (edge, count) in requests {
            if ports.0 != Some(&edge.callee) {
                ports = (Some(&edge.callee), self.port_authorizers(&edge.callee));
            }
            if ports.1.is_empty() {
                continue;
            }
            let caller = edge.caller.id(own);
            let (sum, all) = lost.entry((&edge.callee.service, &edge.caller)).or_default();
            *sum += count;
            all.extend(ports.1.iter().map(|port| port.impact_on(caller.as_ref())));
        }
        let mut rows = Vec::from_iter(lost.into_iter().filter_map(|((service, caller), (requests, changes))| {
            let (worst, text) = changes.iter().max_by_key(|(change, _)| *change)?;
            let is_whole = changes.iter().all(|(change, _)| *change == Some(AccessLoss::Refused));
            let verdict = match (*worst)? {
                AccessLoss::Refused if !is_whole => AccessLoss::Partly,
                worst => worst,
            };
            Some(pb::CutOff {
                caller: caller.to_string(),
                service: service.to_string(),
                requests,
                verdict: verdict.as_str().to_owned(),
                text: text.clone(),
            })
        }));
        rows.sort_by_key(|row| std::cmp::Reverse(row.requests));
        rows.extend(self.affected_tcp_ports());
        rows
    }

    /// Authorizers for each HTTP port and group of equivalent endpoints. Empty for other regions, whose own policies
    /// apply.
    fn port_authorizers(&self, callee: &TrafficCallee) -> Vec<PortAuthorizers> {
        if self.after.region().is_none_or(|own| own.as_str() != &*callee.region) {
            return Vec::new();
        }
        let mut guarded = Vec::new();
        let endpoints = self.local_endpoints(&callee.service, Some(&callee.version));
        for (workload, endpoints) in group_by_workload(endpoints, |one| PolicyWorkload::from_endpoint(one)) {
            let authorizers = Arc::new([&self.before, &self.after].map(|view| Authorizer::compile(view, &workload)));
            for port in self
                .service_ports(&callee.service)
                .filter(|port| port.protocol.is_http())
            {
                let one = endpoints.first();
                guarded.push(PortAuthorizers {
                    authorizers: Arc::clone(&authorizers),
                    to: one.and_then(|one| find_application_address(&self.after, one, port.number)),
                });
            }
        }
        guarded
    }

    fn may_deny_more(&self, workload: &PolicyWorkload) -> bool {
        let [old, new] = [&self.before, &self.after].map(|view| Authorizer::compile(view, workload));
        new.may_deny_more(&old, None)
    }

    /// Opaque TCP ports that the change may close. Their callers are unknown, because traffic is not counted by port.
    fn affected_tcp_ports(&self) -> Vec<pb::CutOff> {
        let mut rows = Vec::new();
        for (name, _) in self.after.services() {
            let Some(Port { number, .. }) = self.service_ports(name).find(|port| !port.protocol.is_http()) else {
                continue;
            };
            let touched = group_by_workload(self.local_endpoints(name, None), |one| {
                PolicyWorkload::from_endpoint(one)
            })
            .iter()
            .any(|(workload, _)| self.may_deny_more(workload));
            if touched {
                rows.push(pb::CutOff {
                    service: name.to_string(),
                    verdict: AccessLoss::Depends.as_str().to_owned(),
                    text: format!("the clients of port {number}, which is opaque TCP and not counted"),
                    ..pb::CutOff::default()
                });
            }
        }
        rows
    }

    fn service_ports<'a>(&'a self, service: &ServiceName) -> impl Iterator<Item = &'a Port> + use<'a> {
        let service = self.after.service(service).map(|(service, _)| service);
        service.into_iter().flat_map(|service| &service.ports)
    }

    /// The local endpoints of `version`, or all local endpoints if that version has none.
    pub(super) fn local_endpoints(&self, service: &ServiceName, version: Option<&str>) -> Vec<&Endpoint> {
        let entry = self.after.service(service).map(|(_, entry)| entry);
        let all = entry.into_iter().flat_map(|entry| entry.endpoints.values());
        let own = all.filter(|endpoint| Some(&endpoint.locality.region) == self.after.region());
        let own: Vec<_> = own.map(AsRef::as_ref).collect();
        let is_it = |endpoint: &&Endpoint| {
            version.is_none_or(|version| endpoint.labels.get("version").unwrap_or_default() == version)
        };
        let of_version: Vec<_> = own.iter().copied().filter(is_it).collect();
        if of_version.is_empty() { own } else { of_version }
    }
}

#[cfg(test)]
mod tests {
    use mesh::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Timestamp, View};
    use serde_json::{Value, json};

    use super::*;
    use crate::store::catalog::testing::{build_endpoint, build_service, parse_id};

    fn preview_with_policy(kind: &str, spec: &Value) -> ChangePreview {
        let update = |upserts| CatalogUpdate {
            region: parse_id("eu"),
            held: Cursor::default(),
            full: false,
            upserts,
            removed: Vec::new(),
            committed_at: None,
        };
        let labelled = |name: &str, version: &str| {
            let mut endpoint = build_endpoint(name, "pay.shop", "eu");
            endpoint.labels = [("app", "pay"), ("version", version)].into_iter().collect();
            CatalogResource::Endpoint(endpoint.into())
        };
        let before = View::default().with_update(update(vec![
            CatalogResource::Service(build_service("pay.shop", "eu")),
            labelled("ep-1", "v1"),
            labelled("ep-2", "v2"),
        ]));
        let object = ObjectId::new(kind, parse_id("shop"), "new", parse_id("eu")).unwrap();
        let body = json!({"apiVersion": "security.istio.io/v1", "kind": kind,
            "metadata": {"name": "new", "namespace": "shop"}, "spec": spec});
        let after = before.with_update(update(vec![CatalogResource::Object(ConfigObject {
            id: object.clone(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        })]));
        ChangePreview {
            before,
            after,
            changed: vec![object],
        }
    }

    /// Rows formatted as `caller verdict requests`, busiest first.
    fn format_denied_callers(kind: &str, spec: &Value) -> Vec<String> {
        let callers = [
            (TrafficCaller::Account(parse_id("shop"), parse_id("web")), 100),
            (TrafficCaller::Account(parse_id("shop"), parse_id("cart")), 50),
            (TrafficCaller::Foreign(parse_id("spiffe://us.test/ns/shop/sa/web")), 20),
            (TrafficCaller::Plain, 10),
        ];
        let edge = |version: &str, caller: &TrafficCaller| TrafficEdge {
            callee: TrafficCallee::new(parse_id("pay.shop"), version, "eu"),
            caller: caller.clone(),
        };
        let versions = ["v1", "v2"];
        let requests = callers
            .iter()
            .flat_map(|(caller, count)| versions.map(|version| (edge(version, caller), *count)));
        let rows = preview_with_policy(kind, spec).denied_callers(&requests.collect(), &parse_id("eu.test"));
        rows.iter()
            .map(|row| format!("{} {} {}", row.caller, row.verdict, row.requests))
            .collect()
    }

    #[test]
    fn removing_the_last_allow_opens_a_service() {
        let added = preview_with_policy("AuthorizationPolicy", &json!({}));
        assert!(added.list_opened_services().is_empty());
        let removed = ChangePreview {
            before: added.after,
            after: added.before,
            changed: added.changed,
        };
        assert_eq!(removed.list_opened_services().len(), 1);
    }

    const FOREIGN: &str = "spiffe://us.test/ns/shop/sa/web";

    #[test]
    fn only_callers_outside_new_policy_are_denied() {
        let own_web = json!([{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}]);
        let expected = [
            "shop/cart refused 100",
            &format!("{FOREIGN} refused 40"),
            "none refused 20",
        ];
        assert_eq!(
            format_denied_callers("AuthorizationPolicy", &json!({"rules": [{"from": own_web}]})),
            expected
        );
        let reads = json!({"rules": [{"from": own_web, "to": [{"operation": {"methods": ["GET"]}}]}]});
        assert_eq!(
            format_denied_callers("AuthorizationPolicy", &reads)[0],
            "shop/web depends 200",
            "methods are not recorded"
        );
        assert_eq!(
            format_denied_callers("AuthorizationPolicy", &json!({"rules": [{}]})),
            Vec::<String>::new()
        );
    }

    #[test]
    fn result_for_a_whole_trust_domain_is_left_open() {
        let edge = TrafficEdge {
            callee: TrafficCallee::new(parse_id("pay.shop"), "v1", "eu"),
            caller: parse_id("spiffe://partner.test"),
        };
        let requests = BTreeMap::from([(edge, 5)]);
        for (app, expected) in [("pay", Some("depends")), ("cart", None)] {
            let spec = json!({"selector": {"matchLabels": {"app": app}},
                "rules": [{"from": [{"source": {"principals": ["partner.test/batch"]}}]}]});
            let rows =
                preview_with_policy("AuthorizationPolicy", &spec).denied_callers(&requests, &parse_id("eu.test"));
            assert_eq!(rows.first().map(|row| row.verdict.as_str()), expected);
        }
    }

    #[test]
    fn policy_for_one_version_denies_partly() {
        let spec = json!({"selector": {"matchLabels": {"version": "v2"}}, "action": "DENY",
            "rules": [{"from": [{"source": {"trustDomains": ["us.test"]}}]}]});
        assert_eq!(
            format_denied_callers("AuthorizationPolicy", &spec),
            [format!("{FOREIGN} partly 40")]
        );
    }

    #[test]
    fn strict_mtls_denies_plaintext_callers() {
        assert_eq!(
            format_denied_callers("PeerAuthentication", &json!({"mtls": {"mode": "STRICT"}})),
            ["none refused 20"]
        );
    }
}
