//! Finds the access policies that select a workload without scanning all of the region's objects. Deterministic, no
//! I/O.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mesh::{
    model::{Namespace, ServiceName, View},
    rules::{
        ParsedObject,
        access::{PolicyWorkload, is_root_namespace},
    },
};

/// A label's key and value; none for an empty selector.
type SelectorLabel<'a> = Option<(&'a str, &'a str)>;

/// An index of the local region's access policies. Each is keyed by its namespace (none for the root namespace) and by
/// the least common label of its selector.
pub(super) struct SelectorIndex<'a>(
    HashMap<(Option<&'a Namespace>, SelectorLabel<'a>), Vec<&'a Arc<ParsedObject>>>,
    &'a View,
);

impl<'a> SelectorIndex<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        let is_local = |parsed: &&Arc<ParsedObject>| Some(parsed.object.id.region()) == view.region();
        let local = view.objects().filter(is_local);
        let selecting = local.filter_map(|parsed| Some((parsed, parsed.rule.inbound_selector()?)));
        let selecting: Vec<_> = selecting.collect();
        let mut uses: HashMap<_, usize> = HashMap::new();
        for label in selecting.iter().flat_map(|(_, selector)| selector.iter()) {
            *uses.entry(label).or_default() += 1;
        }
        let mut index: HashMap<_, Vec<_>> = HashMap::new();
        for (parsed, selector) in selecting {
            let namespace = Some(parsed.object.id.namespace()).filter(|namespace| !is_root_namespace(namespace));
            let rarest = selector.iter().min_by_key(|label| uses.get(label).copied());
            index.entry((namespace, rarest)).or_default().push(parsed);
        }
        Self(index, view)
    }

    /// The access policies that select any of the workloads, oldest first.
    pub(super) fn find_selecting_objects<'b>(
        &'b self,
        workloads: &'b [PolicyWorkload],
        served: &[ServiceName],
    ) -> Vec<&'b Arc<ParsedObject>> {
        let mut found = BTreeMap::new();
        for workload in workloads {
            for label in workload.labels.iter().map(Some).chain([None]) {
                let filed = [Some(&workload.namespace), None].map(|namespace| self.0.get(&(namespace, label)));
                for parsed in filed.into_iter().flatten().flatten() {
                    let selector = parsed.rule.inbound_selector();
                    if selector.is_some_and(|selector| workload.labels.has_all(selector))
                        && !workload.is_outside_targets(self.1, parsed, Some(served))
                    {
                        found.insert(parsed.creation_order(), *parsed);
                    }
                }
            }
        }
        found.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use mesh::rules::access::find_workload_objects;
    use serde_json::json;

    use super::*;
    use crate::cmd::security::access::{self, testing::build_test_object};

    #[test]
    fn index_matches_a_full_scan_and_keys_by_rarest_label() {
        let policy = |at: i64| {
            let spec = json!({"selector": {"matchLabels": {"a-team": "shop", "app": format!("s{}", at / 2)}}});
            build_test_object(100 - at, "AuthorizationPolicy", &format!("p{at}"), &spec)
        };
        let for_all = build_test_object(1, "AuthorizationPolicy", "all", &json!({}));
        let view = access::build_catalog_view("eu", (0..100).map(policy).chain([for_all])).unwrap();
        let index = SelectorIndex::new(&view);
        assert_eq!(index.0.values().map(Vec::len).max(), Some(2));
        for (namespace, team, expected) in [("shop", "shop", 3), ("shop", "other", 1), ("bank", "shop", 0)] {
            let workloads = [PolicyWorkload {
                namespace: namespace.parse().unwrap(),
                labels: [("a-team", team), ("app", "s7")].into_iter().collect(),
                mesh: Vec::new(),
            }];
            let found = index.find_selecting_objects(&workloads, &[]);
            assert_eq!(found.len(), expected);
            assert_eq!(found, find_workload_objects(&view, &workloads[0]).collect::<Vec<_>>());
        }
    }
}
