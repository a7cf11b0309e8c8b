//! Finds the destinations through which a client's route tables reach a service. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use http::HeaderMap;

use crate::{
    model::{Protocol, ServiceName},
    route::{
        ClientAttributes, RouteEntry, RouteSource, RouteTable, RouteTarget, explain::compute_backend_shares,
        find_indirectly_routed_services,
    },
    rules::{PathPrefixFilter, RequestAttributes, Spec},
    view::View,
};

/// The rules of one ingress. It uses them instead of the services' own.
#[derive(Clone, Debug)]
pub struct IngressRoutes {
    pub client: ClientAttributes,
    pub rules: Vec<RouteEntry>,
}

/// A part of a service that gets some of a client's requests.
pub(super) struct Destination {
    pub(super) target: RouteTarget,
    /// Its fraction of the requests. Load is not counted by rule, so this is 0 if only special requests get here.
    pub(super) share: f64,
    pub(super) rule: Option<Arc<str>>,
    /// The services of which the rule keeps these requests from some endpoints.
    pub(super) passed_over: Vec<ServiceName>,
}

/// The rules that send requests to one service.
#[derive(Default)]
struct BackendRules<'a> {
    /// The other services whose requests they route.
    fronts: BTreeSet<&'a ServiceName>,
    /// A client for each audience of these rules.
    clients: Vec<ClientAttributes>,
    of_ingresses: Vec<(&'a ClientAttributes, &'a RouteEntry)>,
}

impl BackendRules<'_> {
    fn add_client(&mut self, client: &ClientAttributes) {
        if !self.clients.contains(client) {
            self.clients.push(client.clone());
        }
    }
}

/// The route rules of a view by the service that they send requests to, which is the one that load is counted for.
pub(super) struct RouteIndex<'a> {
    view: &'a View,
    ingresses: &'a [IngressRoutes],
    backends: BTreeMap<&'a ServiceName, BackendRules<'a>>,
}

impl<'a> RouteIndex<'a> {
    pub(super) fn new(view: &'a View, ingresses: &'a [IngressRoutes]) -> Self {
        let mut backends: BTreeMap<_, BackendRules<'_>> = BTreeMap::new();
        for parsed in view.objects() {
            let Spec::Routes(routes) = &parsed.rule else { continue };
            let fronts = find_indirectly_routed_services(view, parsed);
            let exported_to = routes.clients.iter().flatten().next();
            let namespace = exported_to.unwrap_or(parsed.object.id.namespace());
            for rule in &routes.rules {
                for service in rule.action.backends().iter().filter_map(|it| it.to.host.service()) {
                    let known = backends.entry(service).or_default();
                    known.fronts.extend(fronts.iter().filter(|front| **front != service));
                    known.add_client(&ClientAttributes::in_namespace(Some(namespace)));
                    for scope in rule.matches.iter().map(|test| &test.scope) {
                        known.add_client(&ClientAttributes {
                            namespace: Some(scope.namespace.as_ref().unwrap_or(namespace).clone()),
                            labels: scope.labels.clone(),
                        });
                    }
                }
            }
        }
        for IngressRoutes { client, rules } in ingresses {
            for rule in rules {
                for service in BTreeSet::from_iter(rule.targets.iter().flatten().map(|it| &it.service)) {
                    let known = backends.entry(service).or_default();
                    known.add_client(client);
                    known.of_ingresses.push((client, rule));
                }
            }
        }
        Self {
            view,
            ingresses,
            backends,
        }
    }

    /// Returns a client for each audience of the rules that lead to a service.
    pub(super) fn sample_clients(&self, service: &ServiceName) -> &[ClientAttributes] {
        self.backends.get(service).map_or(&[], |it| &it.clients)
    }

    /// Returns the destinations in a service of each table through which the client may call it: first those of its
    /// own `ports`, then those of other services. The shares of a table add up to 1 or, except in the first, to 0.
    pub(super) fn list_tables(&self, name: &ServiceName, ports: &[u16], source: &RouteSource) -> Vec<Vec<Destination>> {
        let (known, client) = (self.backends.get(name), &source.client);
        let mut tables = Vec::new();
        if self.ingresses.iter().any(|ingress| ingress.client == *client) {
            let rules = known.iter().flat_map(|it| &it.of_ingresses);
            let rules = rules.filter(|(of, _)| *of == client).map(|(_, rule)| *rule);
            tables.push(list_destinations(name, name, rules));
        } else {
            let client = &client.placed_in(&source.locality, &source.cluster);
            tables.extend(
                ports
                    .iter()
                    .map(|port| self.compile(name, self.build_target(name, *port), client)),
            );
            for (front, _) in known
                .iter()
                .flat_map(|it| &it.fronts)
                .filter_map(|it| self.view.service(it))
            {
                let targets = front
                    .ports
                    .iter()
                    .map(|port| self.build_target(&front.name, port.number));
                tables.extend(targets.map(|target| self.compile(name, target, client)));
            }
        }
        tables.retain(|table| !table.is_empty());
        if tables.is_empty() {
            tables.extend(
                ports
                    .iter()
                    .map(|port| vec![build_unrouted(self.build_target(name, *port))]),
            );
        }
        for (at, table) in tables.iter_mut().enumerate() {
            let (sum, count) = (table.iter().map(|it| it.share).sum::<f64>(), table.len() as f64);
            let otherwise = if at == 0 { 1.0 / count } else { 0.0 };
            for destination in table {
                destination.share = if sum > 0.0 { destination.share / sum } else { otherwise };
            }
        }
        tables
    }

    fn build_target(&self, name: &ServiceName, port: u16) -> RouteTarget {
        let known = self.view.service(name).and_then(|(service, _)| service.port(port));
        RouteTarget::new(name.clone(), port, known.map_or(Protocol::Tcp, |it| it.protocol))
    }

    /// Returns the destinations in `backend` of the client's table for `called`.
    fn compile(&self, backend: &ServiceName, called: RouteTarget, client: &ClientAttributes) -> Vec<Destination> {
        let entry = self.view.entry_of(&called.service);
        let table = entry.map(|entry| RouteTable::compile(self.view, entry, &called, client));
        match table.filter(RouteTable::has_rules) {
            Some(table) => list_destinations(backend, &called.service, table.entries().iter()),
            None => Vec::from_iter((called.service == *backend).then(|| build_unrouted(called))),
        }
    }
}

fn build_unrouted(target: RouteTarget) -> Destination {
    Destination {
        target,
        share: 1.0,
        rule: None,
        passed_over: Vec::new(),
    }
}

/// Only the destinations of the rule that matches a plain `GET /` get a share.
fn list_destinations<'r>(
    backend: &ServiceName,
    called: &ServiceName,
    rules: impl Iterator<Item = &'r RouteEntry>,
) -> Vec<Destination> {
    let plain = RequestAttributes {
        method: "GET",
        path: "/",
        query: None,
        host: "",
        headers: &HeaderMap::new(),
    };
    let (mut destinations, mut has_default) = (Vec::new(), false);
    for rule in rules {
        let is_default = !has_default && rule.select(PathPrefixFilter::new(plain.path), &plain, None).is_some();
        has_default |= is_default;
        let used = || compute_backend_shares(rule).filter_map(|(share, _, target)| Some((share, target?)));
        for (share, target) in used().filter(|(_, target)| target.service == *backend) {
            let is_part = target.subset.is_some() || target.region.is_some();
            let services = used().map(|(_, other)| &other.service).chain([called]);
            destinations.push(Destination {
                target: target.clone(),
                share: if is_default { share } else { 0.0 },
                rule: Some(Arc::clone(&rule.name)),
                passed_over: services.filter(|it| is_part || *it != backend).cloned().collect(),
            });
        }
    }
    destinations
}
