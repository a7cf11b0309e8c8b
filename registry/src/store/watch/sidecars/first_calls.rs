//! Finds the services whose cluster IP a sidecar can call with their routes, but not with a summary of them. That
//! depends on several objects: the routes, the DestinationRules and the Service. Deterministic, no I/O.

use mesh::{
    model::{Labels, ServiceName},
    route::{RuleDelivery, RuleFact},
    rules::Spec,
};

/// What one object contributes to the decision for a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FirstCallInput {
    Summary(RuleFact),
    Subsets(Vec<Labels>),
    Service { selector: Labels, http_ports: Vec<u16> },
}

impl FirstCallInput {
    pub(super) fn extract(rule: &Spec, delivery: &RuleDelivery) -> Option<(ServiceName, Self)> {
        Some(match rule {
            Spec::Selector(service) => {
                let ports = service.ports.iter().filter(|port| port.protocol.is_http());
                let (selector, http_ports) = (service.labels.clone(), ports.map(|port| port.number).collect());
                (service.service.clone(), Self::Service { selector, http_ports })
            }
            Spec::Destinations(rule) => {
                let subsets = rule.subsets.iter().map(|subset| subset.labels.clone());
                (rule.host.service()?.clone(), Self::Subsets(subsets.collect()))
            }
            _ => (
                delivery.services.first()?.clone(),
                Self::Summary(delivery.fact.clone()?),
            ),
        })
    }
}

/// Whether a service's routes may lead to a subset that has all of its pods, or from one of its ports to another.
pub(super) fn needs_full_rules(inputs: &[&FirstCallInput]) -> bool {
    use FirstCallInput::{Service, Subsets, Summary};

    let has_subset_routes = inputs.iter().any(|it| matches!(it, Summary(RuleFact::SubsetRoutes(_))));
    let services = inputs.iter().filter(|it| matches!(it, Service { .. }));
    let mut pairs = services.flat_map(|one| inputs.iter().map(move |other| (one, other)));
    pairs.any(|pair| match pair {
        (Service { selector, .. }, Subsets(all)) => has_subset_routes && all.iter().any(|it| selector.has_all(it)),
        (Service { http_ports, .. }, Summary(RuleFact::PlainRoutes(_, Some(port)))) => {
            http_ports.len() > 1 && http_ports.contains(port)
        }
        _ => false,
    })
}
