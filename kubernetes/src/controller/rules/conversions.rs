//! Remembers the registry object for each version of a cluster object, so that a change converts only what has changed.
//! Deterministic, no I/O.

use std::{collections::HashMap, sync::Arc};

use kube::core::DynamicObject;
use serde_json::Value;

use super::{
    super::{
        kinds::ClusterObject,
        objects::{RegistryObjectKey, RegistryObjects},
    },
    object::convert_object,
};

struct Conversion {
    /// Keeps its address from being reused.
    source: Arc<DynamicObject>,
    key: RegistryObjectKey,
    body: Arc<Value>,
}

#[derive(Default)]
pub(in crate::controller) struct ConversionCache {
    by_address: HashMap<usize, Conversion>,
    last: Arc<RegistryObjects>,
}

impl ConversionCache {
    pub(in crate::controller) fn convert(
        &mut self,
        (kind, object): &ClusterObject<'_>,
    ) -> Option<(RegistryObjectKey, Arc<Value>)> {
        let address = Arc::as_ptr(object).addr();
        if let Some(known) = self.by_address.get(&address) {
            return Some((known.key.clone(), Arc::clone(&known.body)));
        }
        let (key, body) = convert_object(kind, object)?;
        // A new status leaves the body as it is.
        let body = self
            .last
            .get(&key)
            .filter(|last| **last == body)
            .cloned()
            .unwrap_or(body);
        let conversion = Conversion {
            source: Arc::clone(object),
            key: key.clone(),
            body: Arc::clone(&body),
        };
        self.by_address.insert(address, conversion);
        Some((key, body))
    }

    /// Forgets the versions that are no longer in any store. `published` are the current desired objects.
    pub(super) fn prune(&mut self, published: Arc<RegistryObjects>) {
        self.by_address.retain(|_, known| Arc::strong_count(&known.source) > 1);
        self.last = published;
    }
}
