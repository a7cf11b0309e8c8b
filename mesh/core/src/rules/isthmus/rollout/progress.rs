//! A rollout's progress and the routes derived from it. The registry's leader persists it so that a new leader can
//! resume, and proxies split traffic by it. Deterministic, no I/O.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value, json};

use super::{read_headers, read_service};
use crate::{
    model::{Namespace, ServiceName, Timestamp},
    rules::{
        EndpointSubset, HeaderOrder, HeaderPolicy, ObjectMetadata, PortTrafficPolicies, RouteAction, RouteBackend,
        RouteDestination, RouteMatch, RouteMergeMode, RouteParent, RouteRule, RouteSet, RuleHost, SpecField,
        TrafficKind, metadata::wrap_spec,
    },
};

/// Follows the version in the subset of a destination that a rollout has chosen. Unlike a subset that a route names, it
/// fails over to the versions of other regions. No DestinationRule can define such a name.
const ROLLOUT_SUFFIX: &str = " (rollout)";

/// Returns the subset through which a rollout sends requests to a version.
pub(crate) fn rollout_subset(version: &str) -> Box<str> {
    format!("{version}{ROLLOUT_SUFFIX}").into()
}

/// The inverse of [`rollout_subset`]. `None` for any other subset.
pub(crate) fn rollout_version(subset: &str) -> Option<&str> {
    subset.strip_suffix(ROLLOUT_SUFFIX)
}

/// The phase of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutPhase {
    /// Not started. Routing is unaffected.
    Waiting,
    /// Advancing automatically.
    Progressing,
    /// Paused by an operator. Breaches are still handled.
    Paused,
    /// An objective was breached, and an operator must decide.
    Breached,
    /// All traffic is back on the old version.
    RolledBack,
    /// All traffic is on the new version.
    Done,
}

impl RolloutPhase {
    const NAMES: [(&str, Self); 6] = [
        ("waiting", Self::Waiting),
        ("progressing", Self::Progressing),
        ("paused", Self::Paused),
        ("breached", Self::Breached),
        ("rolled-back", Self::RolledBack),
        ("done", Self::Done),
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        let mut words = Self::NAMES.into_iter();
        words.find(|(_, phase)| *phase == self).map_or("", |(word, _)| word)
    }
}

/// The persisted state of a rollout.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutProgress {
    pub service: ServiceName,
    /// The version that the rollout replaces.
    pub from: Box<str>,
    /// The version being rolled out.
    pub to: Box<str>,
    /// The generation of the Rollout object being executed.
    pub generation: u64,
    pub phase: RolloutPhase,
    /// The current step, from 1. 0 means that the new version gets no traffic yet.
    pub step: usize,
    /// When the current step or phase started.
    pub since: Timestamp,
    /// The percentage of requests sent to the new version.
    pub weight: u32,
    /// Header matches that always select the new version, or null.
    pub headers: Value,
    /// The generation of the last `RolloutOrder` that was executed.
    pub obeyed: u64,
    /// Why the rollout is in this state.
    pub reason: String,
}

impl RolloutProgress {
    /// Iterates over the versions that get requests, with their percentages.
    pub(crate) fn shares(&self) -> impl Iterator<Item = (&str, u32)> {
        let shares = [(&*self.from, 100 - self.weight), (&*self.to, self.weight)];
        shares.into_iter().filter(|(_, percent)| *percent > 0)
    }

    /// Names the step or the phase, as part of a rule's name.
    pub(crate) fn describe_stage(&self) -> String {
        match self.phase {
            RolloutPhase::Progressing | RolloutPhase::Paused => format!("step {}", self.step),
            phase => phase.as_str().to_owned(),
        }
    }

    /// Renders the state as a `RolloutState` object.
    #[must_use]
    pub fn to_object(&self, namespace: &Namespace, name: &str) -> Value {
        let spec = json!({
            "service": self.service.to_string(),
            "from": self.from,
            "to": self.to,
            "generation": self.generation,
            "phase": self.phase.as_str(),
            "step": self.step,
            "since": self.since.0,
            "weight": self.weight,
            "headers": self.headers,
            "obeyed": self.obeyed,
            "reason": self.reason,
        });
        wrap_spec("RolloutState", namespace.as_str(), name, &spec)
    }
}

/// A parsed RolloutState, with the routes and subsets derived from it.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutSplit {
    pub progress: RolloutProgress,
    /// The routes that split traffic between the versions if the service has no other routes.
    pub routes: RouteSet,
    /// Default subsets for both versions, used unless a DestinationRule defines them.
    pub subsets: [EndpointSubset; 2],
}

impl RolloutSplit {
    /// The requests that always go to the new version.
    pub(crate) fn testers(&self) -> Option<&RouteMatch> {
        self.routes.rules.first()?.matches.first()
    }
}

/// Reads the `spec` of a RolloutState.
pub(in crate::rules) fn read_rollout_state(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<RolloutSplit> {
    let text = |key| spec.get(key).required().text();
    let number = |key| spec.get(key).required().integer::<i64>();
    let phases = RolloutPhase::NAMES.map(|(word, _)| word);
    let phase = spec.get("phase").required().one_of(&phases);
    let headers = spec.get("headers");
    let tests = read_headers(&headers);
    let progress = RolloutProgress {
        service: read_service(&spec.get("service"), metadata)?,
        from: text("from")?.into(),
        to: text("to")?.into(),
        generation: number("generation")?.unsigned_abs(),
        phase: RolloutPhase::NAMES[phases.iter().position(|word| Some(*word) == phase)?].1,
        step: usize::try_from(number("step")?).ok()?,
        since: Timestamp(number("since")?),
        weight: spec.get("weight").required().integer_in(0..=100)?,
        headers: headers.raw().cloned().unwrap_or_default(),
        obeyed: number("obeyed")?.unsigned_abs(),
        reason: text("reason")?.to_owned(),
    };
    let subset = |name: &str| EndpointSubset {
        name: name.into(),
        labels: [("version", name)].into_iter().collect(),
        policies: PortTrafficPolicies::default(),
    };
    Some(RolloutSplit {
        subsets: [subset(&progress.from), subset(&progress.to)],
        routes: build_routes(&progress, tests),
        progress,
    })
}

fn build_routes(progress: &RolloutProgress, headers: Vec<(http::HeaderName, super::StringMatcher)>) -> RouteSet {
    let host = || RuleHost::Service(progress.service.clone());
    let to = |version: &str, weight| RouteBackend {
        weight,
        to: RouteDestination {
            host: host(),
            port: None,
            subset: Some(rollout_subset(version)),
        },
        headers: HeaderPolicy::default(),
        header_order: HeaderOrder::Together,
        authority: None,
        missing: StatusCode::SERVICE_UNAVAILABLE,
    };
    let rule = |name, matches, backends| RouteRule::new(TrafficKind::Http, name, matches, RouteAction::Send(backends));
    let mut rules = Vec::new();
    if !headers.is_empty() {
        let testers = RouteMatch {
            headers,
            ..RouteMatch::default()
        };
        rules.push(rule("testers".to_owned(), vec![testers], vec![to(&progress.to, 1)]));
    }
    let backends = progress.shares().map(|(version, weight)| to(version, weight)).collect();
    rules.push(rule(progress.describe_stage(), Vec::new(), backends));
    // A rollout that has not started applies to no service.
    let parent = (progress.phase != RolloutPhase::Waiting).then(host);
    RouteSet {
        parents: Vec::from_iter(parent.map(|host| RouteParent { host, port: None })),
        clients: None,
        rules: rules.into_iter().map(Arc::new).collect(),
        style: RouteMergeMode::Whole,
        is_delegate: false,
        entry_parents: Box::default(),
        gateways: None,
    }
}
