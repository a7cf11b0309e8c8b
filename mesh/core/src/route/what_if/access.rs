//! Whether a region's policies admit the callers that would move there. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use proto::{
    admin::v1::PredictedProblem,
    federation::v1::{CallerAccess, RegionForecast},
};

use super::{Scenario, add_problem, build_problem};
use crate::{
    access::{
        AccessDecision, AccessPrediction, Authorizer, PolicyWorkload, find_application_address, group_by_workload,
    },
    codes::PredictionCause,
    model::{Endpoint, EndpointState, RegionId, Service, ServiceName},
    spiffe::{SpiffeId, TrustDomain},
    traffic::{TrafficCaller, verdict::describe_pinned as name_first_few},
    view::View,
};

/// A caller that a region would have to admit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessCheck {
    pub region: RegionId,
    pub service: ServiceName,
    /// `<namespace>/<service account>`
    pub caller: String,
    /// Whether the region would get only what others have no capacity for.
    pub is_spillover: bool,
}

/// The result for one caller, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AccessVerdict {
    Allowed,
    Depends,
    NotSameMesh,
    Denied,
}

impl AccessVerdict {
    const ALL: [Self; 4] = [Self::Allowed, Self::Depends, Self::NotSameMesh, Self::Denied];

    fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Depends => "depends",
            Self::NotSameMesh => "not-same-mesh",
            Self::Denied => "denied",
        }
    }
}

/// Evaluates the policies of the view's region for callers of `domain`, on the endpoints that would remain. Leaves out
/// invalid callers, and the services that are unknown or that `is_included` rejects.
#[must_use]
pub fn evaluate_access(
    view: &View,
    scenario: &Scenario,
    domain: &TrustDomain,
    asked: &[CallerAccess],
    is_included: impl Fn(&ServiceName) -> bool,
) -> Vec<CallerAccess> {
    let mut by_service: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for access in asked {
        by_service.entry(&access.service).or_default().insert(&access.caller);
    }
    let mut verdicts = Vec::new();
    for (service, callers) in by_service {
        let name = ServiceName::parse(service).ok().filter(&is_included);
        let Some((known, entry)) = name.and_then(|name| view.service(&name)) else {
            continue;
        };
        let own = entry.endpoints.values();
        let own = own.filter(|it| Some(&it.locality.region) == view.region());
        let remaining = own.filter(|it| it.state == EndpointState::Ready && !scenario.contains(it));
        let workloads = compile_policies(view, known, remaining, domain);
        for caller in callers {
            let Ok(TrafficCaller::Account(namespace, account)) = caller.parse() else {
                continue;
            };
            let id = domain.workload_id(&namespace, &account);
            let worst = workloads.iter().map(|workload| workload.evaluate(&id)).max();
            verdicts.push(CallerAccess {
                service: service.to_owned(),
                caller: caller.to_owned(),
                verdict: worst.unwrap_or(AccessVerdict::Allowed).as_str().to_owned(),
            });
        }
    }
    verdicts
}

/// Whether the policies of the view's region may admit `caller` to some endpoint of a service. If the region has none of
/// its own, they stand in for those of its peers, which it does not know.
#[doc(hidden)]
#[must_use]
pub fn may_call(view: &View, caller: &SpiffeId, name: &ServiceName) -> bool {
    let Some((service, entry)) = view.service(name) else {
        return false;
    };
    let is_own = |endpoint: &&Arc<Endpoint>| Some(&endpoint.locality.region) == view.region();
    let has_own = entry.endpoints.values().any(|endpoint| is_own(&endpoint));
    let endpoints = entry.endpoints.values().filter(|endpoint| is_own(endpoint) == has_own);
    let workloads = compile_policies(view, service, endpoints, &caller.trust_domain());
    workloads
        .iter()
        .any(|it| it.evaluate_ports(&it.current, caller) != AccessVerdict::Denied)
}

/// The policies of endpoints with the same labels.
struct WorkloadPolicies {
    current: Authorizer,
    /// As if `cluster.local` included the callers' trust domain.
    same_mesh: Authorizer,
    /// The application's address for each port, if known, and whether the port is HTTP.
    ports: Vec<(Option<SocketAddr>, bool)>,
}

fn compile_policies<'a>(
    view: &View,
    service: &Service,
    endpoints: impl Iterator<Item = &'a Arc<Endpoint>>,
    domain: &TrustDomain,
) -> Vec<WorkloadPolicies> {
    let mut workloads = Vec::new();
    for (mut workload, endpoints) in group_by_workload(endpoints, |it| PolicyWorkload::from_endpoint(it)) {
        let Some(endpoint) = endpoints.first() else { continue };
        let current = Authorizer::compile(view, &workload);
        workload.mesh.push(domain.clone());
        let ports = service.ports.iter().filter(|it| endpoint.ports.contains(&it.number));
        let ports = ports.map(|it| {
            (
                find_application_address(view, endpoint, it.number),
                it.protocol.is_http(),
            )
        });
        workloads.push(WorkloadPolicies {
            current,
            same_mesh: Authorizer::compile(view, &workload),
            ports: ports.collect(),
        });
    }
    workloads
}

impl WorkloadPolicies {
    fn evaluate(&self, caller: &SpiffeId) -> AccessVerdict {
        match self.evaluate_ports(&self.current, caller) {
            AccessVerdict::Denied if self.evaluate_ports(&self.same_mesh, caller) != AccessVerdict::Denied => {
                AccessVerdict::NotSameMesh
            }
            verdict => verdict,
        }
    }

    /// The caller's port is unknown, so a verdict is certain only if all ports agree.
    fn evaluate_ports(&self, authorizer: &Authorizer, caller: &SpiffeId) -> AccessVerdict {
        let predict = |&(to, is_http): &_| authorizer.predict_for(caller, to, is_http);
        let verdicts = self.ports.iter().map(predict).map(|prediction| match prediction {
            AccessPrediction::Sure(AccessDecision::Refused(_)) => AccessVerdict::Denied,
            AccessPrediction::Sure(_) => AccessVerdict::Allowed,
            AccessPrediction::Asked(_) | AccessPrediction::Open(_) => AccessVerdict::Depends,
        });
        let agreed = verdicts.reduce(|one, other| if one == other { one } else { AccessVerdict::Depends });
        agreed.unwrap_or(AccessVerdict::Allowed)
    }
}

/// Adds the denials to the forecast of region `own`. `answers` has each destination's verdicts. A check without a verdict
/// goes into `missing`.
pub fn add_denials(
    forecast: &mut RegionForecast,
    own: &RegionId,
    checks: &BTreeSet<AccessCheck>,
    answers: &BTreeMap<RegionId, Vec<CallerAccess>>,
) {
    let mut verdicts = BTreeMap::new();
    for (region, answer) in answers {
        for access in answer {
            let verdict = AccessVerdict::ALL.into_iter().find(|it| it.as_str() == access.verdict);
            verdicts.insert((region, access.service.as_str(), access.caller.as_str()), verdict);
        }
    }
    let mut unchecked = BTreeSet::new();
    let mut by_service: BTreeMap<String, BTreeMap<_, Vec<&str>>> = BTreeMap::new();
    for check in checks {
        let (service, caller) = (check.service.to_string(), check.caller.as_str());
        match verdicts
            .get(&(&check.region, service.as_str(), caller))
            .copied()
            .flatten()
        {
            None => _ = unchecked.insert(&check.region),
            Some(AccessVerdict::Allowed) => {}
            // The region serves these callers today, so a policy that reads their requests is no news.
            Some(AccessVerdict::Depends) if check.region == *own => {}
            Some(verdict) => {
                let denials = by_service.entry(service).or_default();
                let key = (&check.region, check.is_spillover, verdict);
                denials.entry(key).or_default().push(caller);
            }
        }
    }
    for service in &mut forecast.services {
        for ((region, is_spillover, verdict), callers) in by_service.remove(&service.service).unwrap_or_default() {
            let problems = match is_spillover {
                true => &mut service.spill_problems,
                false => &mut service.problems,
            };
            add_problem(problems, describe_denial(own, region, verdict, &callers));
        }
    }
    let describe = |region| format!("{region} did not say whether its policies admit the clients in {own}");
    forecast.missing.extend(unchecked.into_iter().map(describe));
}

fn describe_denial(own: &RegionId, region: &RegionId, verdict: AccessVerdict, callers: &[&str]) -> PredictedProblem {
    let named = name_first_few(callers);
    let text = match verdict {
        AccessVerdict::NotSameMesh => format!(
            "{region} denies {named} of {own}, because cluster.local does not include {own}; \
             run `isthmus peer same-mesh {own}` in {region}"
        ),
        AccessVerdict::Denied => format!("an AuthorizationPolicy in {region} denies {named} of {own}"),
        AccessVerdict::Allowed | AccessVerdict::Depends => {
            format!("{region} may deny {named} of {own}: its policies depend on the request")
        }
    };
    build_problem(
        PredictionCause::Denied,
        region.as_str(),
        text,
        verdict > AccessVerdict::Depends,
    )
}
