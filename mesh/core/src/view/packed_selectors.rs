//! Holds the ServiceSelectors that a sidecar does not use as compressed text, and parses each at its first lookup. A
//! sidecar needs them all, to call any cluster IP while the registry is down. Deterministic, no I/O.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use super::View;
use crate::{
    model::{ConfigObject, Namespace, ObjectId, ServiceName, Timestamp},
    rules::{ParsedObject, ServiceSelectorSpec, access::is_root_namespace},
};

const KIND: &str = "ServiceSelector";

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PackedSelectors {
    /// Sorted by namespace and name.
    by_name: Arc<Vec<Arc<PackedSelector>>>,
    /// Sorted by address. None of these is in the view's own index.
    by_cluster_ip: Arc<Vec<(IpAddr, Arc<PackedSelector>)>>,
}

#[derive(Debug)]
pub(super) struct PackedSelector {
    /// A selector of the same namespace.
    template: Arc<ConfigObject>,
    /// The name, a quote, and the body without what it has in common with the template.
    text: Box<str>,
    created_at: Timestamp,
    generation: u64,
    parsed: OnceLock<Arc<ParsedObject>>,
}

impl PartialEq for PackedSelector {
    fn eq(&self, other: &Self) -> bool {
        self.object() == other.object()
    }
}

/// Lets an `Arc` compare pointers first.
impl Eq for PackedSelector {}

impl PackedSelector {
    fn new(object: &ConfigObject, template: Arc<ConfigObject>) -> Self {
        let body = remove_common_parts(&object.body, &template.body);
        Self {
            text: [object.id.name(), &body].join("\"").into(),
            template,
            created_at: object.created_at,
            generation: object.generation,
            parsed: OnceLock::new(),
        }
    }

    fn name_and_body(&self) -> (&str, &str) {
        self.text.split_once('"').unwrap_or_default()
    }

    fn name(&self) -> &str {
        self.name_and_body().0
    }

    fn key(&self) -> (&Namespace, &str) {
        (self.template.id.namespace(), self.name())
    }

    pub(super) fn object(&self) -> ConfigObject {
        let ((name, body), other) = (self.name_and_body(), &self.template.id);
        let id = ObjectId::new(KIND, other.namespace().clone(), name, other.region().clone());
        ConfigObject {
            id: id.expect("the name is from an ID"),
            body: restore_common_parts(body, &self.template.body).into(),
            created_at: self.created_at,
            generation: self.generation,
        }
    }

    pub(super) fn parsed(&self) -> &Arc<ParsedObject> {
        self.parsed.get_or_init(|| Arc::new(ParsedObject::parse(self.object())))
    }
}

/// Splits both texts at their quotes, and replaces each run of equal parts with its length. In the result, these
/// lengths alternate with the parts that differ, as in `3"pay"12"10.96.0.7"2`.
fn remove_common_parts(text: &str, template: &str) -> String {
    let (mut packed, mut run) = (String::new(), 0);
    let mut common = template.split('"');
    for own in text.split('"') {
        if common.next() == Some(own) {
            run += 1;
        } else {
            packed += &format!("{run}\"{own}\"");
            run = 0;
        }
    }
    packed + &run.to_string()
}

fn restore_common_parts(packed: &str, template: &str) -> String {
    let (mut fields, mut common) = (packed.split('"'), template.split('"'));
    let mut parts = Vec::new();
    while let Some(run) = fields.next() {
        parts.extend(common.by_ref().take(run.parse().unwrap_or_default()));
        parts.extend(fields.next());
        common.next();
    }
    parts.join("\"")
}

impl PackedSelectors {
    fn position(&self, key: (&Namespace, &str)) -> usize {
        self.by_name.partition_point(|packed| packed.key() < key)
    }

    pub(super) fn get(&self, id: &ObjectId) -> Option<&Arc<PackedSelector>> {
        let key = (id.kind() == KIND).then_some((id.namespace(), id.name()))?;
        let found = self.by_name.get(self.position(key));
        found.filter(|packed| packed.key() == key && packed.template.id.region() == id.region())
    }

    pub(super) fn at_cluster_ip(&self, address: IpAddr) -> Option<&Arc<ParsedObject>> {
        let at = self.by_cluster_ip.binary_search_by_key(&address, |(own, _)| *own);
        Some(self.by_cluster_ip[at.ok()?].1.parsed())
    }

    /// A selector is named after its service, with an optional suffix after a dot.
    fn of_service(&self, service: &ServiceName) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let (namespace, name) = (service.namespace(), service.name());
        self.by_name[self.position((namespace, name))..]
            .iter()
            .take_while(move |packed| packed.key().0 == namespace && packed.name().starts_with(name))
            .filter(move |packed| packed.name().split('.').next() == Some(name))
            .map(|packed| packed.parsed())
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = ConfigObject> {
        self.by_name.iter().map(|packed| packed.object())
    }

    /// Shares the selector with `replaced` if a snapshot has repeated it.
    fn insert(&mut self, object: &ConfigObject, cluster_ips: &[IpAddr], replaced: &Self) {
        let namespace = object.id.namespace();
        let same = replaced.get(&object.id).filter(|packed| packed.object() == *object);
        let packed = same.cloned().unwrap_or_else(|| {
            let template = match self.by_name.get(self.position((namespace, ""))) {
                Some(first) if first.key().0 == namespace => Arc::clone(&first.template),
                _ => Arc::new(object.clone()),
            };
            Arc::new(PackedSelector::new(object, template))
        });
        for address in cluster_ips {
            let at = self.by_cluster_ip.partition_point(|(other, _)| other < address);
            Arc::make_mut(&mut self.by_cluster_ip).insert(at, (*address, Arc::clone(&packed)));
        }
        let at = self.position(packed.key());
        Arc::make_mut(&mut self.by_name).insert(at, packed);
    }

    fn remove(&mut self, id: &ObjectId) -> Option<Arc<PackedSelector>> {
        let at = self.position(self.get(id)?.key());
        let packed = Arc::make_mut(&mut self.by_name).remove(at);
        Arc::make_mut(&mut self.by_cluster_ip).retain(|(_, owner)| !Arc::ptr_eq(owner, &packed));
        Some(packed)
    }
}

impl View {
    /// Iterates over this region's ServiceSelectors for one service.
    pub(crate) fn selectors_of(&self, service: &ServiceName) -> impl Iterator<Item = &ServiceSelectorSpec> {
        self.local_objects_in(KIND, service.namespace())
            .chain(self.packed_selectors.of_service(service))
            .filter_map(|parsed| parsed.rule.service_selector())
            .filter(move |selector| selector.service == *service)
    }

    /// Iterates over the cluster IPs of this region's ServiceSelectors.
    pub(crate) fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.local_objects_of(KIND)
            .filter_map(|parsed| parsed.rule.service_selector())
            .flat_map(|selector| selector.cluster_ips.iter().copied())
            .chain(self.packed_selectors.by_cluster_ip.iter().map(|(address, _)| *address))
    }

    /// Packs the selectors whose service has neither endpoints nor rules, except in `own` and the root namespaces, and
    /// unpacks the others.
    pub(super) fn pack_unused_selectors(&mut self, own: &Namespace) {
        let used = self.services.iter().filter(|(_, entry)| entry.is_used());
        let used = used.flat_map(|(name, _)| self.packed_selectors.of_service(name));
        let used: Vec<_> = used.cloned().collect();
        for parsed in used {
            self.unpack_selector(&parsed.object.id);
        }
        let candidates = self.local_objects_of(KIND).filter(|parsed| {
            let namespace = parsed.object.id.namespace();
            namespace != own && !is_root_namespace(namespace) && parsed.unreadable().is_none()
        });
        let candidates: Vec<_> = candidates.cloned().collect();
        for parsed in &candidates {
            if let Some(selector) = parsed.rule.service_selector().filter(|it| self.can_pack(it)) {
                self.objects.remove(&parsed.object.id);
                self.unindex_local_object(parsed);
                self.packed_selectors
                    .insert(&parsed.object, &selector.cluster_ips, &self.replaced.selectors);
            }
        }
    }

    fn can_pack(&self, selector: &ServiceSelectorSpec) -> bool {
        // Two clusters can assign the same address.
        let owns = |address: &IpAddr| {
            let owner = self.by_cluster_ip.get(address);
            owner.is_some_and(|owner| std::ptr::eq(Arc::as_ptr(owner), selector))
        };
        let is_used = self.services.get(&selector.service).is_some_and(|it| it.is_used());
        !is_used && selector.cluster_ips.iter().all(owns)
    }

    /// Call it before changing an object.
    pub(super) fn unpack_selector(&mut self, id: &ObjectId) {
        if let Some(packed) = self.packed_selectors.remove(id) {
            self.index_local_object(packed.parsed());
            self.objects.insert(id.clone(), Arc::clone(packed.parsed()));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_parts_that_differ_are_kept() {
        let template = r#"{"name":"cart","ports":[{"port":80}],"ip":"10.96.0.1"}"#;
        let text = r#"{"name":"pay","ports":[{"port":80}],"ip":"10.96.0.7"}"#;
        assert_eq!(remove_common_parts(text, template), r#"3"pay"7"10.96.0.7"1"#);
    }

    proptest! {
        #[test]
        fn any_text_is_restored(text in "[\"1aé]{0,12}", template in "[\"1aé]{0,12}") {
            prop_assert_eq!(restore_common_parts(&remove_common_parts(&text, &template), &template), text);
        }
    }
}
