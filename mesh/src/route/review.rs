//! What is wrong between objects that are right one by one: a subset that nobody defines, a host that has rules already. The same words
//! for `isthmus lint`, which knows a few files, and for the registry, which knows all. Pure.

use std::{mem::discriminant, sync::Arc};

use super::{Client, conflicts, subset, table::is_early};
use crate::{
    model::{ObjectId, RegionId, ServiceEntry, ServiceName, View},
    rules::{
        Action, Backend, Destination, Finding, Host, Outside, Rule, Ruling, Style, Traffic, Verdict, access::domain,
    },
};

/// Looks at an object beside all others of a view.
#[must_use]
pub fn review(view: &View, ruling: &Ruling) -> Vec<Finding> {
    let mut findings = between(view, ruling);
    findings.extend(opaque(view, ruling));
    findings
}

/// Why an object that was taken cannot do what it says, although its service is there.
#[must_use]
pub fn stalled(view: &View, ruling: &Ruling) -> Option<String> {
    let rules = ruling.rule.routes().into_iter().flat_map(|routes| &routes.rules);
    let (mut backends, client) = (rules.flat_map(|rule| rule.action.backends()), neighbour(ruling));
    match backends.find(|backend| is_early(view, backend, &client)) {
        Some(backend) => Some(format!(
            "no DestinationRule defines {}, so callers that start now fail",
            backend.to
        )),
        None => opaque(view, ruling).map(|finding| finding.text),
    }
}

/// A caller in an object's namespace.
fn neighbour(ruling: &Ruling) -> Client {
    Client {
        namespace: Some(ruling.object.id.namespace().clone()),
        ..Client::default()
    }
}

/// An object about requests, for a service whose ports all carry bytes that nobody reads.
fn opaque(view: &View, ruling: &Ruling) -> Option<Finding> {
    let is_about_requests = match &ruling.rule {
        Rule::Routes(routes) => routes.rules.iter().any(|rule| rule.traffic == Traffic::Http),
        rule => matches!(rule, Rule::Rollout(_) | Rule::Objective(_)),
    };
    let mut services = ruling
        .rule
        .services()
        .into_iter()
        .filter_map(|name| Some(view.service(name)?.0));
    let service =
        services.find(|service| is_about_requests && !service.ports.iter().any(|port| port.protocol.is_http()))?;
    let text = format!(
        "{} has no HTTP port, so proxies do not see its requests; give port {} `appProtocol: http` in its Service, or `protocol = \"http\"` in its proxy's settings",
        service.name,
        service.ports.first()?.number
    );
    Some(warning("spec".to_owned(), text))
}

fn between(view: &View, ruling: &Ruling) -> Vec<Finding> {
    let routes = match &ruling.rule {
        Rule::Routes(routes) => routes,
        Rule::Destinations(destinations) => {
            return unknown(view, &destinations.host, "spec.host").into_iter().collect();
        }
        Rule::Objective(objective) if is_unknown(view, &objective.service) => {
            let text = format!(
                "service {} is not registered; until it is there are no requests to count",
                objective.service
            );
            return vec![warning("spec.service".to_owned(), text)];
        }
        Rule::Filter(filter) => {
            let namespace = ruling.object.id.namespace();
            let unknown = filter
                .domains()
                .iter()
                .filter(|name| domain(view, namespace, name).is_none());
            let text = |name| {
                format!(
                    "there is no ConfigMap with the domain {name} and its descriptors; until then it limits nothing"
                )
            };
            return unknown
                .map(|name| warning("spec.configPatches".to_owned(), text(name)))
                .collect();
        }
        Rule::Outside(entry) => return unresolved(view, entry),
        Rule::Telemetry(own) => {
            let is_rival = |other: &&Arc<Ruling>| {
                other.object.id.namespace() == ruling.object.id.namespace()
                    && matches!(&other.rule, Rule::Telemetry(other) if other.selector == own.selector)
            };
            let oldest = view.objects().filter(is_rival).map(|other| other.age()).min();
            let oldest = oldest.map(|(_, id)| id).filter(|id| **id != ruling.object.id);
            let text =
                |id| format!("has no effect: {id} is older and for the same workloads; write both into one object");
            return oldest
                .map(|id| warning("spec".to_owned(), text(id)))
                .into_iter()
                .collect();
        }
        Rule::Rollout(rollout) => {
            let rival = rival(view, &rollout.service, &ruling.object.id);
            let rival = rival.map(|rival| beside(&rollout.service, "spec.service", rival));
            return rival.into_iter().chain(strangers(view, &rollout.regions)).collect();
        }
        _ => return Vec::new(),
    };
    let (parents, backends_of, destination) = match routes.style {
        Style::Whole => ("spec.hosts", "route", ".destination"),
        Style::Merged => ("spec.parentRefs", "backendRefs", ""),
    };
    let client = neighbour(ruling);
    let mut findings = conflicts(view, ruling);
    let services = routes.parents.iter().filter_map(|parent| parent.host.service());
    findings.extend(services.filter_map(|service| {
        let rival = rival(view, service, &ruling.object.id).filter(|rival| rival.kind() == "Rollout");
        Some(beside(service, parents, rival?))
    }));
    findings.extend(
        routes
            .parents
            .iter()
            .filter_map(|parent| unknown(view, &parent.host, parents)),
    );
    let lists = routes.rules.chunk_by(|one, next| one.traffic == next.traffic);
    for (at, rule) in lists.flat_map(|list| list.iter().enumerate()) {
        let Action::Send(backends) = &rule.action else { continue };
        let rules = match (routes.style, rule.traffic) {
            (Style::Merged, _) => "rules",
            (Style::Whole, Traffic::Http) => "http",
            (Style::Whole, Traffic::Tls) => "tls",
            (Style::Whole, Traffic::Tcp) => "tcp",
        };
        let place = format!("spec.{rules}[{at}].{backends_of}");
        for (at, backend) in backends.iter().enumerate() {
            let text = missing(view, backend, rule.traffic, &client);
            findings.extend(text.map(|text| warning(format!("{place}[{at}]{destination}"), text)));
        }
    }
    findings
}

/// Regions of a Rollout that are no peers. A view of files alone has no services, and cannot tell.
fn strangers(view: &View, regions: &[RegionId]) -> Option<Finding> {
    view.services().find(|(_, entry)| entry.service.is_some())?;
    let is_known = |region| view.region() == Some(region) || view.regions().any(|peer| peer.region == *region);
    let at = regions.iter().position(|region| !is_known(region))?;
    let text = format!(
        "{} is no peer, and regions behind it would wait for it; `isthmus peer list` shows the peers",
        regions[at]
    );
    Some(warning(format!("spec.regions[{at}]"), text))
}

/// Endpoints of a ServiceEntry for a service that get no requests. Each names a cluster, by its gateway's address or as in `pay.cluster-us.global`;
/// what is behind it comes from that region's export, because no gateway lets in anything else.
fn unresolved(view: &View, entry: &Outside) -> Vec<Finding> {
    let fault = |service: &ServiceName, address: &str| {
        let names = |name: &str| {
            address
                .split('.')
                .any(|label| label == name || label.strip_prefix("cluster-") == Some(name))
        };
        let gateway = view.gateways().find(|gateway| {
            names(gateway.cluster.as_str())
                || gateway
                    .address
                    .rsplit_once(':')
                    .is_some_and(|(host, _)| host == address)
        });
        let mut regions = view.regions().map(|status| &status.region);
        let region = regions
            .find(|region| names(region.as_str()))
            .or(gateway.map(|gateway| &gateway.region));
        let Some(region) = region else {
            return Some(format!(
                "{address} names no cluster that is known here; join its region with `isthmus peer join`, and export {service} there"
            ));
        };
        let has_it = view
            .service(service)
            .is_some_and(|(service, _)| service.origins.contains(region));
        let own = view.region().filter(|_| !has_it)?;
        Some(format!(
            "{service} is not imported from {region}; run `isthmus export {service} --to {own}` there"
        ))
    };
    let mut findings = Vec::new();
    for (at, endpoint) in entry.endpoints.iter().enumerate() {
        let text = entry
            .services
            .iter()
            .find_map(|service| fault(service, &endpoint.address));
        findings.extend(text.map(|text| warning(format!("spec.endpoints[{at}].address"), text)));
    }
    findings
}

/// Another object of the region that says, for all callers, where requests to a service go. A rollout has to have it alone.
#[must_use]
pub fn rival<'a>(view: &'a View, service: &ServiceName, own: &ObjectId) -> Option<&'a ObjectId> {
    let rulings = view.entry_of(service)?.rulings.values();
    let mut others = rulings.filter(|ruling| {
        let id = &ruling.object.id;
        let is_of_owner = id.region() == own.region() && id.namespace() == service.namespace();
        is_of_owner && id != own && matches!(ruling.rule, Rule::Routes(_) | Rule::Rollout(_)) && is_on(ruling, service)
    });
    others.next().map(|ruling| &ruling.object.id)
}

fn is_on(ruling: &Ruling, service: &ServiceName) -> bool {
    ruling.rule.services().contains(&service)
}

fn beside(service: &ServiceName, path: &str, rival: &ObjectId) -> Finding {
    Finding {
        path: path.to_owned(),
        verdict: Verdict::Refused,
        text: format!(
            "{rival} routes requests to {service} already, and a rollout has to do that alone; delete one of the two"
        ),
    }
}

fn warning(path: String, text: String) -> Finding {
    let verdict = Verdict::Warned;
    Finding { path, verdict, text }
}

/// Whether callers in this region go by other rules for a service than the region has that defined it first.
#[must_use]
pub fn is_overruled(view: &View, entry: &ServiceEntry) -> bool {
    let owner = entry.service.as_ref().and_then(|service| service.origins.first());
    let (Some(own), Some(owner)) = (view.region(), owner) else {
        return false;
    };
    let of = |region: &RegionId| {
        let rulings = entry
            .rulings
            .values()
            .filter(|ruling| ruling.object.id.region() == region);
        // What a region promises for itself says nothing about where requests go, and each rolls out at its own pace.
        let rules = rulings.map(|ruling| &ruling.rule);
        rules
            .filter(|rule| !matches!(rule, Rule::Objective(_) | Rule::Rollout(_) | Rule::Split(_)))
            .collect::<Vec<_>>()
    };
    let (ours, theirs) = (of(own), of(owner));
    // Each kind of rule is taken from one region or from the other, as a whole.
    ours.iter().any(|rule| {
        let is_like = |other: &&&Rule| discriminant(**other) == discriminant(*rule);
        !ours.iter().filter(is_like).eq(theirs.iter().filter(is_like))
    })
}

/// A host that is no service yet; a view without any service, of files alone, cannot tell.
fn unknown(view: &View, host: &Host, path: &str) -> Option<Finding> {
    let service = host.service().filter(|service| is_unknown(view, service))?;
    let text = format!("service {service} is not registered yet; the rules wait for it");
    Some(warning(path.to_owned(), text))
}

fn is_unknown(view: &View, service: &ServiceName) -> bool {
    let is_outside = |ruling: &Arc<Ruling>| match &ruling.rule {
        Rule::Outside(outside) => outside.hosts.iter().any(|host| **host == *service.to_string()),
        _ => false,
    };
    view.service(service).is_none()
        && view.services().any(|(_, entry)| entry.service.is_some())
        && !view.objects().any(is_outside)
}

/// What a destination names and nobody defines.
fn missing(view: &View, backend: &Backend, traffic: Traffic, client: &Client) -> Option<String> {
    let Destination { host, subset: name, .. } = &backend.to;
    let Host::Service(service) = host else { return None };
    let lot = format!("its part of the {traffic} is {}", traffic.refused(backend.missing));
    if is_unknown(view, service) {
        return Some(format!("service {service} is not registered yet; until then {lot}"));
    }
    let name = name.as_deref()?;
    let entry = view.entry_of(service);
    if entry.is_some_and(|entry| subset(entry, view.region(), service, client, name).is_some()) {
        return None;
    }
    let has_subsets = entry.is_some_and(|entry| {
        entry
            .rulings
            .values()
            .any(|ruling| ruling.rule.destinations().is_some())
    });
    let lot = format!("running callers keep the rules that they had, and for new ones {lot}");
    Some(match has_subsets {
        true => format!("no DestinationRule for {service} has a subset {name}; {lot}"),
        false => format!("there is no DestinationRule for {service}, which would say what {name} is; {lot}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::model::{Audience, Held, Object, Port, Protocol, Resource, Service, Timestamp, Update};

    fn object(kind: &str, name: &str, spec: &Value) -> Object {
        let body = json!({"apiVersion": "networking.istio.io/v1", "kind": kind,
            "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
        Object {
            id: ObjectId::new(kind, "shop".parse().unwrap(), name, "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }
    }

    fn reviewed(objects: &[Object]) -> Vec<String> {
        reviewed_with(objects, Vec::new())
    }

    fn reviewed_with(objects: &[Object], others: Vec<Resource>) -> Vec<String> {
        let view = View::default().updated(Update {
            region: "eu".parse().unwrap(),
            held: Held::default(),
            full: true,
            upserts: objects.iter().cloned().map(Resource::Object).chain(others).collect(),
            removed: Vec::new(),
            committed_at: None,
        });
        let findings = view.objects().flat_map(|ruling| review(&view, ruling));
        findings
            .map(|finding| format!("{}: {}", finding.path, finding.text))
            .collect()
    }

    fn routes(name: &str, subset: &str) -> Object {
        let to = json!({"destination": {"host": "pay", "subset": subset}});
        object(
            "VirtualService",
            name,
            &json!({"hosts": ["pay"], "http": [{"route": [to]}]}),
        )
    }

    #[test]
    fn a_subset_that_nobody_defines_is_named_with_its_place() {
        let subsets = object(
            "DestinationRule",
            "pay",
            &json!({"host": "pay", "subsets": [{"name": "v1"}]}),
        );
        assert_eq!(reviewed(&[routes("pay", "v1"), subsets.clone()]), Vec::<String>::new());
        let text = reviewed(&[routes("pay", "v2"), subsets]).join("\n");
        assert!(
            text.starts_with("spec.http[0].route[0].destination: no DestinationRule for pay.shop has"),
            "{text}"
        );
        let text = reviewed(&[routes("pay", "v2")]).join("\n");
        assert!(text.contains("there is no DestinationRule for pay.shop"), "{text}");
    }

    #[test]
    fn a_filter_waits_for_the_descriptors_of_its_domain() {
        let config = json!({"@type": "x.v3.RateLimit", "domain": "shop"});
        let patch = json!({"applyTo": "HTTP_FILTER", "patch": {"value": {"typed_config": config}}});
        let filter = object("EnvoyFilter", "pay", &json!({"configPatches": [patch]}));
        let mut map = object("ConfigMap", "limits", &json!(null));
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "limits"},
            "data": {"config.yaml": "domain: shop\ndescriptors: []"}});
        map.body = body.to_string().into();
        let text = reviewed(std::slice::from_ref(&filter));
        assert!(
            text[0].starts_with("spec.configPatches: there is no ConfigMap with the domain shop"),
            "{text:?}"
        );
        assert_eq!(reviewed(&[filter, map]), Vec::<String>::new());
    }

    fn cart(protocol: Protocol) -> Vec<Resource> {
        vec![Resource::Service(Service {
            name: "cart.shop".parse().unwrap(),
            ports: vec![Port {
                name: String::new(),
                number: 3000,
                protocol,
            }],
            virtual_ips: Vec::new(),
            origins: vec!["eu".parse().unwrap()],
            created_at: Timestamp(0),
            conflict: String::new(),
            headless: false,
            exported_to: Audience::default(),
        })]
    }

    #[test]
    fn a_rollout_that_could_never_go_on_is_warned_of() {
        for (protocol, region, expected) in [
            (Protocol::Http, "eu", ""),
            (Protocol::Tcp, "eu", "spec: cart.shop has no HTTP port"),
            (Protocol::Http, "ue", "spec.regions[0]: ue is no peer"),
        ] {
            let spec = json!({"from": "v1", "to": "v2", "regions": [region], "steps": [{"weight": 10, "hold": "1m"}]});
            let mut rollout = object("Rollout", "cart", &spec);
            rollout.body = rollout.body.replace("networking.istio.io", "isthmus.dev").into();
            let text = reviewed_with(&[rollout], cart(protocol)).concat();
            assert_eq!(text.split(',').next(), Some(expected));
        }
    }

    #[test]
    fn an_objective_for_a_service_that_nobody_registered_is_warned_of() {
        let objective = |service: &str| {
            let mut object = object(
                "ServiceLevelObjective",
                "pay",
                &json!({"service": service, "successRate": 99.9}),
            );
            object.body = object.body.replace("networking.istio.io", "isthmus.dev").into();
            object
        };
        for (service, warned) in [("pay", true), ("cart", false)] {
            let found = reviewed_with(&[objective(service)], cart(Protocol::Http));
            assert_eq!(
                found
                    .iter()
                    .any(|text| text.starts_with("spec.service: service pay.shop is not")),
                warned,
                "{found:?}"
            );
        }
    }

    #[test]
    fn the_second_object_for_a_host_has_no_effect_and_says_so() {
        let subsets = object(
            "DestinationRule",
            "pay",
            &json!({"host": "pay", "subsets": [{"name": "v1"}]}),
        );
        let text = reviewed(&[routes("pay-b", "v1"), routes("pay-a", "v1"), subsets]);
        assert_eq!(text.len(), 1, "{text:?}");
        assert!(
            text[0].starts_with("spec.hosts: has no effect on pay.shop: its callers go by VirtualService shop/pay-a"),
            "{text:?}"
        );
    }
}
