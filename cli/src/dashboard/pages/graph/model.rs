//! Builds the graph of callers and services, and selects a part that fits on a screen. Deterministic, no I/O.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesh::traffic::TrafficCaller;
use proto::admin::v1::{Account, ServiceHealth};

use crate::{
    cmd::monitor::top::gather::RegionTraffic,
    dashboard::widgets::{health::HealthState, map::TrafficFlow},
};

/// Limits of a selection: the nodes that it starts from, all nodes, and edges.
const SEEDS_MAX: usize = 20;
const NODES_MAX: usize = 40;
const EDGES_MAX: usize = 100;

#[derive(Clone)]
pub(super) struct GraphNode {
    /// `name.namespace` for a service, and `namespace/account` for a client that serves none.
    pub(super) name: String,
    pub(super) is_service: bool,
    pub(super) health: Option<ServiceHealth>,
}

impl GraphNode {
    pub(super) fn state(&self) -> HealthState {
        self.health.as_ref().map(HealthState::of_service).unwrap_or_default()
    }

    /// Whether `focus` is this node or its namespace.
    pub(super) fn matches(&self, focus: &str) -> bool {
        let namespace = match self.is_service {
            true => self.name.split_once('.').map(|(_, namespace)| namespace),
            false => self.name.split_once('/').map(|(namespace, _)| namespace),
        };
        self.name == focus || namespace == Some(focus)
    }
}

pub(super) struct ServiceGraph {
    /// Sorted by name.
    pub(super) nodes: Vec<GraphNode>,
    /// By the indexes of the caller and the service. Calls of a service to itself are left out.
    pub(super) edges: BTreeMap<(usize, usize), TrafficFlow>,
}

/// Sorts problems first, then by rate. Only a doubled rate counts as higher, so that noise does not change the picture.
fn rank(state: HealthState, rate: f64) -> Reverse<(Option<HealthState>, u32)> {
    let magnitude = ((rate * 10.0) as u64 + 1).ilog2();
    Reverse((state.is_problem().then_some(state), magnitude))
}

impl ServiceGraph {
    pub(super) fn build(services: &[ServiceHealth], traffic: &RegionTraffic, accounts: &[Account]) -> Self {
        let health: BTreeMap<_, _> = services.iter().map(|one| (one.service.as_str(), one)).collect();
        let callees = traffic.edges.keys().map(|edge| edge.callee.service.to_string());
        let known: BTreeSet<_> = callees.chain(services.iter().map(|one| one.service.clone())).collect();
        let grants: BTreeMap<_, _> = accounts
            .iter()
            .map(|one| (one.account.as_str(), &one.serves[..]))
            .collect();
        let mut flows = BTreeMap::<_, TrafficFlow>::new();
        for (edge, measured) in &traffic.edges {
            let (caller, service) = (
                name_caller(&edge.caller, &known, &grants),
                edge.callee.service.to_string(),
            );
            let is_connected = measured.counts.waiting.tcp.connections > 0;
            let success = measured.counts.success_percent().or(is_connected.then_some(100.0));
            let Some(success) = success.filter(|_| caller != service) else {
                continue;
            };
            let state = health
                .get(service.as_str())
                .map(|one| HealthState::of_endpoints(one, &edge.callee.region));
            // A service can fail for some of its callers only, as when a policy denies them.
            let worst = if success < 100.0 {
                HealthState::Failing
            } else {
                HealthState::Degraded
            };
            let flow = flows.entry((caller, service)).or_default();
            flow.add(measured.rate, &measured.counts, state.unwrap_or_default().min(worst));
        }
        let names: BTreeSet<_> = flows.keys().map(|(caller, _)| caller).chain(&known).cloned().collect();
        let node = |name: String| GraphNode {
            is_service: known.contains(&name),
            health: health.get(name.as_str()).map(|one| (*one).clone()),
            name,
        };
        let nodes: Vec<_> = names.into_iter().map(node).collect();
        let index = |name: &str| nodes.partition_point(|node| node.name.as_str() < name);
        let edges = flows
            .into_iter()
            .map(|((from, to), flow)| ((index(&from), index(&to)), flow));
        Self {
            edges: edges.collect(),
            nodes,
        }
    }

    /// Selects the nodes that match `focus`, or without one those with problems and the busiest, and then their
    /// neighbors.
    pub(super) fn select(&self, focus: &str) -> Self {
        let mut edges: Vec<_> = self.edges.iter().collect();
        edges.sort_by_key(|(_, flow)| rank(flow.state, flow.rate));
        let (mut neighbors, mut rates) = (vec![Vec::new(); self.nodes.len()], vec![0.0; self.nodes.len()]);
        for ((from, to), flow) in &edges {
            neighbors[*from].push(*to);
            neighbors[*to].push(*from);
            rates[*to] += flow.rate;
        }
        let mut seeds: Vec<_> = (0..self.nodes.len()).collect();
        seeds.retain(|at| focus.is_empty() || self.nodes[*at].matches(focus));
        if seeds.len() > NODES_MAX {
            seeds.sort_by_key(|at| rank(self.nodes[*at].state(), rates[*at]));
            seeds.truncate(SEEDS_MAX);
        }
        // The seeds take turns, so that one with hundreds of neighbors leaves room for those of the others.
        let mut selected: BTreeSet<_> = seeds.iter().copied().collect();
        for turn in 0..NODES_MAX {
            for neighbor in seeds.iter().filter_map(|seed| neighbors[*seed].get(turn)) {
                if selected.len() < NODES_MAX {
                    selected.insert(*neighbor);
                }
            }
        }
        let selected: Vec<_> = selected.into_iter().collect();
        let index = |node: &usize| selected.binary_search(node).ok();
        edges.sort_by_key(|((from, to), _)| !seeds.contains(from) && !seeds.contains(to));
        let edges = edges
            .into_iter()
            .filter_map(|((from, to), flow)| Some(((index(from)?, index(to)?), flow.clone())));
        Self {
            edges: edges.take(EDGES_MAX).collect(),
            nodes: selected.iter().map(|at| self.nodes[*at].clone()).collect(),
        }
    }
}

/// A caller is the service that its account serves, in whichever region it runs. An account that serves none, or
/// several others, is a client.
fn name_caller(caller: &TrafficCaller, services: &BTreeSet<String>, grants: &BTreeMap<&str, &[String]>) -> String {
    let workload = match caller {
        TrafficCaller::Account(namespace, account) => Some((namespace.clone(), account.clone())),
        TrafficCaller::Foreign(id) => id.workload(),
        TrafficCaller::Plain => None,
    };
    let Some((namespace, account)) = workload else {
        return caller.to_string();
    };
    let own = format!("{account}.{namespace}");
    if services.contains(&own) {
        return own;
    }
    let client = format!("{namespace}/{account}");
    let granted = grants.get(client.as_str()).copied().unwrap_or_default();
    let mut served = granted.iter().filter(|service| services.contains(*service));
    match (served.next(), served.next()) {
        (Some(only), None) => only.clone(),
        _ => client,
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{TrafficCallee, TrafficEdge};

    use super::*;
    use crate::{cmd::monitor::top::gather::TrafficStats, dashboard::widgets::health::tests::build_service_health};

    /// A client calls each of 2,000 services, and each service calls the next. Only the least busy one fails.
    fn build_large_graph() -> ServiceGraph {
        let (mut services, mut traffic) = (Vec::new(), RegionTraffic::default());
        for at in 1..=2_000_u32 {
            let name = format!("s{at}.ns{}", at / 10);
            let state = if at == 1 {
                HealthState::Failing
            } else {
                HealthState::Healthy
            };
            services.push(build_service_health(&name, state));
            for caller in ["edge/web".to_owned(), format!("ns{}/s{}", (at - 1) / 10, at - 1)] {
                let mut measured = TrafficStats::default();
                measured.counts.times.add_to_bucket(10, at);
                measured.rate = at.into();
                let edge = TrafficEdge {
                    callee: TrafficCallee::new(name.parse().unwrap(), "", "eu"),
                    caller: caller.parse().unwrap(),
                };
                traffic.edges.insert(edge, measured);
            }
        }
        ServiceGraph::build(&services, &traffic, &[])
    }

    #[test]
    fn large_graph_shows_problems_or_focus_with_neighbors() {
        let graph = build_large_graph();
        let select = |focus| {
            let shown = graph.select(focus);
            assert!(shown.nodes.len() <= NODES_MAX && shown.edges.len() <= EDGES_MAX);
            shown.nodes.into_iter().map(|node| node.name).collect::<Vec<_>>()
        };
        let default = select("");
        for name in ["s1.ns0", "s2.ns0", "edge/web"] {
            assert!(default.iter().any(|shown| shown == name), "{name} in {default:?}");
        }
        assert_eq!(select("s55.ns5"), ["edge/web", "s54.ns5", "s55.ns5", "s56.ns5"]);
        assert_eq!(select("ns5").len(), 13);
        assert_eq!(select("edge/web").len(), NODES_MAX);
        assert!(select("nothing").is_empty());
    }

    #[test]
    fn caller_is_the_only_service_that_its_account_serves() {
        let services = ["pay.shop", "cart.shop"].map(String::from);
        let grants = [("shop/one", &services[..1]), ("shop/two", &services[..])].into();
        let callers = ["spiffe://us.test/ns/shop/sa/cart", "shop/one", "shop/two"];
        let names = callers.map(|caller| name_caller(&caller.parse().unwrap(), &services.clone().into(), &grants));
        assert_eq!(names, ["cart.shop", "pay.shop", "shop/two"]);
    }
}
