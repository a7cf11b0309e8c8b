//! The authorization part of `isthmus why`: whether the destination's policies admit a caller. Uses the same evaluator
//! as the proxies. Policies of other regions are not known here.

use std::collections::{BTreeMap, BTreeSet};

use http::HeaderMap;
use mesh::{
    codes::CallVerdict,
    identity::{SpiffeId, TrustDomain},
    input::shell_quote,
    model::{Endpoint, RegionId, View},
    route::{RouteTarget, SampleRequest},
    rules::access::{
        AccessPrediction, AccessRequest, Authorizer, HttpAttributes, NormalizedPath, PolicyWorkload, UnspecifiedMode,
        find_application_address, find_workload_objects, group_by_workload,
    },
    traffic,
};
use proto::admin::v1 as pb;

use crate::{error::check_parsed_field, node::context::ApiResult};

/// The caller given in an `isthmus why` request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SimulatedCaller {
    Unspecified,
    Plaintext,
    Known(SpiffeId),
}

impl SimulatedCaller {
    /// Parses a caller. `own` is the trust domain for callers given as `namespace/account`.
    pub(super) fn parse(text: &str, own: &TrustDomain) -> ApiResult<Self> {
        if text.is_empty() {
            return Ok(Self::Unspecified);
        }
        let caller = check_parsed_field("caller", text.parse::<traffic::TrafficCaller>())?;
        Ok(caller.id(own).map_or(Self::Plaintext, Self::Known))
    }

    pub(super) fn display_name(&self) -> String {
        match self {
            Self::Unspecified => String::new(),
            Self::Plaintext => "a caller without mutual TLS".to_owned(),
            Self::Known(id) => id.to_string(),
        }
    }
}

/// The call that `isthmus why` asks about.
pub(super) struct SimulatedCall<'a> {
    pub(super) view: &'a View,
    pub(super) target: &'a RouteTarget,
    pub(super) caller: &'a SimulatedCaller,
    pub(super) from: &'a RegionId,
    pub(super) request: &'a pb::WhyRequest,
    /// `request` with defaults for the attributes that it omits.
    pub(super) sample: &'a SampleRequest,
}

impl SimulatedCall<'_> {
    /// Evaluates authorization for each candidate endpoint and groups endpoints with the same result.
    pub(super) fn authorize_per_endpoint<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> Vec<pb::Admission> {
        let (view, target, caller) = (self.view, self.target, self.caller);
        let (own, others): (Vec<_>, Vec<_>) =
            endpoints.partition(|endpoint| Some(&endpoint.locality.region) == view.region());
        let mut found: BTreeMap<(&str, String), Vec<String>> = BTreeMap::new();
        let mut add = |verdict, text, endpoint: &Endpoint| {
            found.entry((verdict, text)).or_default().push(endpoint.id.to_string());
        };
        let (direct, own): (Vec<_>, Vec<_>) = own.into_iter().partition(|endpoint| endpoint.is_direct());
        for endpoint in direct {
            let (verdict, text) = match caller {
                SimulatedCaller::Unspecified => (
                    CallVerdict::Unknown.code(),
                    "none is enforced, because the endpoint has no proxy",
                ),
                _ => (
                    CallVerdict::Allowed.code(),
                    "the endpoint has no proxy, so no policy is enforced",
                ),
            };
            add(verdict, text.to_owned(), endpoint);
        }
        for (workload, endpoints) in group_by_workload(own, |one| PolicyWorkload::from_endpoint(one)) {
            let authorizer = Authorizer::compile(view, &workload);
            for endpoint in endpoints {
                let (verdict, text) = match caller {
                    SimulatedCaller::Unspecified => ("", list_applicable_policies(view, &workload)),
                    SimulatedCaller::Known(id) if !is_visible_to(view, id, &workload, target) => (
                        CallVerdict::Refused.code(),
                        format!("{} is not exported to the caller's region", target.service),
                    ),
                    SimulatedCaller::Known(_) | SimulatedCaller::Plaintext => {
                        let decision = self.predict_access(endpoint, &authorizer);
                        (decision.code(), decision.to_string())
                    }
                };
                let text = view.explain_with_guardrails(text, &workload.namespace);
                add(verdict, text, endpoint);
            }
        }
        for endpoint in others {
            let region = &endpoint.locality.region;
            add(
                CallVerdict::Unknown.code(),
                format_other_region_hint(region, self.from, self.request, caller),
                endpoint,
            );
        }
        let admission = |((verdict, text), endpoints): ((&str, String), _)| pb::Admission {
            verdict: verdict.to_owned(),
            text,
            endpoints,
        };
        found.into_iter().map(admission).collect()
    }

    /// Evaluates the call as the endpoint's proxy would. Attributes that the request omits stay unspecified.
    fn predict_access(&self, endpoint: &Endpoint, authorizer: &Authorizer) -> AccessPrediction {
        let (request, target, asked) = (self.request, self.target, self.sample.attributes());
        let if_given = |text: &str, value| if text.is_empty() { "" } else { value };
        let path = NormalizedPath::new(if_given(&request.path, asked.path));
        let headers: &HeaderMap = asked.headers;
        let host = headers.get(http::header::HOST).and_then(|host| host.to_str().ok());
        authorizer.predict(&AccessRequest {
            caller: match self.caller {
                SimulatedCaller::Known(id) => Some(id),
                SimulatedCaller::Plaintext | SimulatedCaller::Unspecified => None,
            },
            to: find_application_address(self.view, endpoint, target.port),
            request: target.protocol.is_http().then(|| HttpAttributes {
                method: if_given(&request.method, asked.method),
                host: host.unwrap_or_default(),
                path: &path,
                headers,
                token: None,
            }),
            unsaid: UnspecifiedMode::For,
            ..AccessRequest::default()
        })
    }
}

/// Whether the service is visible to the caller. Other trust domains see only what is exported to them.
fn is_visible_to(view: &View, caller: &SpiffeId, workload: &PolicyWorkload, target: &RouteTarget) -> bool {
    let domain = caller.trust_domain();
    workload.mesh.contains(&domain) || view.is_exported_to(&target.service, &domain)
}

/// Comma-separated names of the policies that apply to a workload.
fn list_applicable_policies(view: &View, workload: &PolicyWorkload) -> String {
    let ids = find_workload_objects(view, workload).map(|parsed| parsed.object.id.to_string());
    Vec::from_iter(ids.collect::<BTreeSet<_>>()).join(", ")
}

/// A hint with the command that runs the same check in another region.
fn format_other_region_hint(
    region: &RegionId,
    from: &RegionId,
    request: &pb::WhyRequest,
    caller: &SimulatedCaller,
) -> String {
    let caller = match caller {
        SimulatedCaller::Unspecified => String::new(),
        SimulatedCaller::Plaintext => "none".to_owned(),
        SimulatedCaller::Known(id) => id.to_string(),
    };
    let headers = request.headers.iter().map(|header| ("-H", header));
    let flags = [
        ("--caller", &caller),
        ("--method", &request.method),
        ("--path", &request.path),
    ];
    let flags = flags.into_iter().chain(headers).filter(|(_, value)| !value.is_empty());
    let format_flag = |(flag, value): (_, &String)| format!(" {flag} {}", shell_quote(value));
    let flags: String = flags.map(format_flag).collect();
    let destination = &request.destination;
    format!("only {region} has this information: isthmus --in {region} why {from} {destination}{flags}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_region_hint_repeats_the_request() {
        let request = pb::WhyRequest {
            destination: "pay.shop".into(),
            path: "/buy?a&b".into(),
            headers: vec!["x-user:o'hara".into()],
            ..pb::WhyRequest::default()
        };
        let hint = format_other_region_hint(
            &"us".parse().unwrap(),
            &"eu".parse().unwrap(),
            &request,
            &SimulatedCaller::Plaintext,
        );
        let command = r"isthmus --in us why eu pay.shop --caller none --path '/buy?a&b' -H 'x-user:o'\''hara'";
        assert!(hint.ends_with(command), "{hint}");
    }
}
