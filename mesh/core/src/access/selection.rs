//! Finds policies whose selector matches no workload, since a mistyped label leaves a workload unprotected.
//! Deterministic, no I/O.

use std::collections::HashMap;

use super::compiled::get_workload_selector;
use crate::{
    model::{Labels, Namespace, ServiceName},
    rules::{FieldFinding, ParsedObject, Spec, access::is_root_namespace},
    view::View,
};

/// An index key: a namespace (`None` for any), a label key and a label value.
type NamespacedLabel<'a> = (Option<&'a Namespace>, &'a str, &'a str);

/// The label sets of a region's endpoints, indexed by individual label.
#[derive(Debug)]
pub struct WorkloadIndex<'a> {
    view: &'a View,
    by_label: HashMap<NamespacedLabel<'a>, Vec<&'a Labels>>,
}

impl<'a> WorkloadIndex<'a> {
    /// Indexes the endpoint labels of a catalog view, which must hold all of the region's endpoints.
    #[must_use]
    pub fn new(view: &'a View) -> Self {
        let mut by_label: HashMap<_, Vec<&Labels>> = HashMap::new();
        let endpoints = view.services().flat_map(|(_, entry)| entry.endpoints.values());
        // Nothing enforces a policy for an endpoint without a proxy.
        let endpoints = endpoints.filter(|endpoint| !endpoint.is_direct());
        for endpoint in endpoints.filter(|endpoint| Some(&endpoint.locality.region) == view.region()) {
            for (key, value) in endpoint.labels.iter() {
                for namespace in [Some(endpoint.service.namespace()), None] {
                    let sets = by_label.entry((namespace, key, value)).or_default();
                    // Skip consecutive duplicates: a service's replicas are adjacent and mostly have the same labels.
                    if sets.last() != Some(&&endpoint.labels) {
                        sets.push(&endpoint.labels);
                    }
                }
            }
        }
        Self { view, by_label }
    }

    /// A warning if the object belongs to this region and its selector matches no workload.
    #[must_use]
    pub fn check_selector(&self, parsed: &'a ParsedObject) -> Option<FieldFinding> {
        let id = &parsed.object.id;
        let labels = get_workload_selector(parsed).filter(|_| Some(id.region()) == self.view.region())?;
        for name in parsed.rule.target_services() {
            if !ServiceName::new(name, id.namespace().clone()).is_ok_and(|it| self.view.service(&it).is_some()) {
                let text = format!(
                    "matches no workload: {} has no service {name:?}; check the name",
                    id.namespace()
                );
                return Some(FieldFinding::warning("spec.targetRefs", text));
            }
        }
        let namespace = Some(id.namespace()).filter(|namespace| !is_root_namespace(namespace));
        let with_label = |(key, value)| self.by_label.get(&(namespace, key, value));
        let sets = labels
            .iter()
            .map(|label| with_label(label).map_or(&[][..], Vec::as_slice));
        let candidates = sets.min_by_key(|sets| sets.len())?;
        if candidates.iter().any(|set| set.has_all(labels)) {
            return None;
        }
        let pairs: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let place = namespace.map_or_else(|| "the region".to_owned(), |namespace| format!("namespace {namespace}"));
        let path = match parsed.rule {
            Spec::Filter(_) => "spec.workloadSelector",
            _ => "spec.selector",
        };
        let pairs = pairs.join(", ");
        let text = format!(
            "matches no workload: no endpoint in {place} has the labels {pairs:?}; check the selector and the labels of the workload"
        );
        Some(FieldFinding::warning(path, text))
    }
}
