//! Finds the objects of a view that apply to a namespace or workload. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use super::View;
use crate::{
    model::{Labels, Namespace},
    rules::{
        ParsedObject, Spec,
        access::{ROOT_NAMESPACES, is_root_namespace},
        telemetry::{ReporterSide, TelemetrySpec},
    },
};

/// Returns the local objects in `namespace` and in the root namespaces, oldest first.
#[must_use]
pub fn objects_in_scope<'a>(view: &'a View, namespace: &Namespace) -> Vec<&'a Arc<ParsedObject>> {
    let roots = ROOT_NAMESPACES.iter().filter_map(|root| root.parse().ok());
    let namespaces: BTreeSet<Namespace> = roots.chain([namespace.clone()]).collect();
    let of_kind = |kind| {
        namespaces
            .iter()
            .flat_map(move |namespace| view.local_objects_in(kind, namespace))
    };
    ParsedObject::oldest_first(view.kinds().flat_map(of_kind))
}

pub(super) fn keep_in_scope<'a>(
    objects: impl Iterator<Item = &'a Arc<ParsedObject>>,
    namespace: &Namespace,
) -> Vec<&'a Arc<ParsedObject>> {
    let is_in_scope = |other: &Namespace| other == namespace || is_root_namespace(other);
    ParsedObject::oldest_first(objects.filter(|parsed| is_in_scope(parsed.object.id.namespace())))
}

impl TelemetrySpec {
    /// Merges a workload's Telemetry settings from the root namespace's object, then its own namespace's, then one that
    /// selects the workload. At each level the oldest wins.
    #[must_use]
    pub fn for_workload(view: &View, namespace: &Namespace, labels: &Labels) -> Self {
        let mut levels = [None; 3];
        for parsed in objects_in_scope(view, namespace) {
            let Spec::Telemetry(spec) = &parsed.rule else { continue };
            let level = match spec.selector.is_empty() {
                true => usize::from(!is_root_namespace(parsed.object.id.namespace())),
                false if parsed.object.id.namespace() == namespace && labels.has_all(&spec.selector) => 2,
                false => continue,
            };
            levels[level].get_or_insert(spec);
        }
        let mut sum = Self::default();
        for spec in levels.into_iter().flatten() {
            sum.collector = spec.collector.clone().or(sum.collector);
            sum.log_collector = spec.log_collector.clone().or(sum.log_collector);
            for side in ReporterSide::BOTH {
                sum.merge(&[side], spec.side(side));
            }
        }
        sum
    }
}
