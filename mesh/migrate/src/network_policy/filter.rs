//! Evaluates the policies of a pod, and finds what they deny between two pods. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::model::{
    HttpRequests, INBOUND_PORT, NetworkPolicy, NetworkRule, OTHER_PORTS, PodIdentity, PortRule, RANGE_PORTS_MAX,
};
use crate::{input::Workload, output::non_empty};

/// The rules of all policies that select a pod, in one direction.
#[derive(Default)]
pub(super) struct PodFilter<'a> {
    pub(super) is_isolated: bool,
    pub(super) rules: Vec<&'a NetworkRule<'a>>,
}

impl<'a> PodFilter<'a> {
    pub(super) fn new(policies: &'a [NetworkPolicy<'a>], pod: &PodIdentity, is_egress: bool) -> Self {
        let mut filter = Self::default();
        for policy in policies {
            if pod.is_local && policy.is_egress == is_egress && policy.pods.iter().all(|it| it.matches(pod)) {
                filter.is_isolated |= policy.isolates;
                filter.rules.extend(&policy.rules);
            }
        }
        filter
    }

    pub(super) fn for_peer(&self, peer: &PodIdentity) -> PortFilter<'a> {
        let (mut allowed, mut denied) = (Vec::new(), Vec::new());
        for &rule in &self.rules {
            let if_unknown = rule.is_deny && rule.can_be_bypassed();
            if rule.peers.iter().any(|it| it.matches(peer, if_unknown)) {
                let list = if rule.is_deny { &mut denied } else { &mut allowed };
                list.extend(&rule.ports);
            }
        }
        PortFilter {
            is_isolated: self.is_isolated,
            allowed,
            denied,
        }
    }
}

/// The part of a `PodFilter` that applies to one peer.
pub(super) struct PortFilter<'a> {
    is_isolated: bool,
    allowed: Vec<&'a PortRule<'a>>,
    denied: Vec<&'a PortRule<'a>>,
}

impl PortFilter<'_> {
    /// Whether a deny rule has the port, so that no further policy can open it.
    pub(super) fn denies(&self, port: u16) -> bool {
        self.denied.iter().any(|it| it.has_number(port))
    }

    pub(super) fn allows(&self, port: u16) -> bool {
        !self.denies(port) && (!self.is_isolated || self.allowed.iter().any(|it| it.has_number(port)))
    }

    /// Returns `None` if the port is closed, and no requests if it is open to all traffic.
    fn find_requests(&self, server: &Workload<'_>, port: u16) -> Option<HttpRequests> {
        let may_cover =
            |rule: &PortRule<'_>| port == OTHER_PORTS && rule.ranges.iter().any(|it| it.len() > RANGE_PORTS_MAX);
        if self.denied.iter().any(|it| it.covers(server, port) || may_cover(it)) {
            return None;
        }
        let rules: Vec<_> = self.allowed.iter().filter(|it| it.covers(server, port)).collect();
        if !self.is_isolated || rules.iter().any(|it| it.requests.is_empty()) {
            return Some(HttpRequests::new());
        }
        (!rules.is_empty()).then(|| rules.iter().flat_map(|it| it.requests.iter().cloned()).collect())
    }
}

/// What a caller may send to a server. The default is nothing.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortAccess {
    is_open_by_default: bool,
    exceptions: BTreeSet<u16>,
    /// A request must be in each set of its port.
    requests: BTreeSet<(u16, HttpRequests)>,
}

impl PortAccess {
    /// Combines the caller's egress with the server's ingress.
    pub(super) fn new(filters: [&PortFilter<'_>; 2], server: &Workload<'_>, declared_ports: &BTreeSet<u16>) -> Self {
        let mut ports = declared_ports.clone();
        for rule in filters.iter().flat_map(|it| it.allowed.iter().chain(&it.denied)) {
            ports.extend(
                rule.ranges
                    .iter()
                    .filter(|it| it.len() <= RANGE_PORTS_MAX)
                    .flat_map(Clone::clone),
            );
        }
        ports.remove(&INBOUND_PORT);
        let find = |port| {
            Some([
                filters[0].find_requests(server, port)?,
                filters[1].find_requests(server, port)?,
            ])
        };
        let mut access = Self {
            is_open_by_default: find(OTHER_PORTS).is_some(),
            ..Self::default()
        };
        for port in ports {
            let found = find(port);
            if found.is_some() != access.is_open_by_default {
                access.exceptions.insert(port);
            }
            let limits = found.into_iter().flatten().filter(|it| !it.is_empty());
            access.requests.extend(limits.map(|it| (port, it)));
        }
        access
    }

    pub(super) fn is_open(&self, port: u16) -> bool {
        self.is_open_by_default != self.exceptions.contains(&port)
    }

    pub(super) fn is_within(&self, other: &Self) -> bool {
        let mut ports = self.exceptions.union(&other.exceptions).copied().chain([OTHER_PORTS]);
        ports.all(|port| !self.is_open(port) || other.is_open(port))
            && other.requests.difference(&self.requests).all(|it| !self.is_open(it.0))
    }

    /// The items of `to` in a DENY rule for everything else, before `simplify_rule`.
    pub(super) fn denied_operations(&self) -> Vec<Value> {
        let key = if self.is_open_by_default { "ports" } else { "notPorts" };
        let mut denied = vec![json!({key: Vec::from_iter(self.exceptions.iter().map(u16::to_string))})];
        for (port, requests) in &self.requests {
            let mut by_method = BTreeMap::<&str, Vec<&str>>::new();
            for (method, path) in requests {
                by_method.entry(method).or_default().push(path);
            }
            let (ports, common) = ([port.to_string()], by_method.remove("*").unwrap_or_default());
            let methods = non_empty(Vec::from_iter(by_method.keys()));
            denied.push(json!({"ports": ports, "notMethods": methods, "notPaths": common}));
            for (method, mut paths) in by_method {
                paths.extend(&common);
                denied.push(json!({"ports": ports, "methods": [method], "notPaths": paths}));
            }
        }
        denied.into_iter().map(|it| json!({"operation": it})).collect()
    }
}
