//! Applies watch events to the index and reports what they changed. The cost of an event follows the size of its object.
//! Only the first and the last pod with a set of labels are compared with the Services of their namespace. A changed
//! NetworkPolicy is the exception: it concerns all pods of its namespace.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    hash::Hash,
    sync::Arc,
};

use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice, networking::v1::NetworkPolicy};
use kube::Resource;
use tokio::time::Instant;

use super::{DiscoveryChanges, DiscoveryIndex, WatchStatus, WatchedKind};
use crate::discovery::{
    ingress_policy::IngressPolicy,
    objects::{ObjectName, PodInfo, ServiceInfo, SliceInfo, WatchedPod, parse_resource_version},
};

/// A kind of object that the index holds.
pub(crate) trait IndexedObject: Resource + Sized {
    const KIND: WatchedKind;
    /// What the index keeps of an object.
    type Info;

    /// Returns `None` for an object that the index leaves out.
    const SUMMARIZE: fn(Self) -> Option<Self::Info>;
    fn names(index: &DiscoveryIndex) -> Vec<ObjectName>;
    /// Adds, replaces or removes an object.
    fn store(index: &mut DiscoveryIndex, name: ObjectName, info: Option<Self::Info>) -> DiscoveryChanges;

    /// The object's name, resource version and summary.
    fn into_entry(self) -> (ObjectName, u64, Option<Self::Info>) {
        let name = ObjectName::from_metadata(self.meta());
        (name, parse_resource_version(self.meta()), Self::SUMMARIZE(self))
    }
}

impl DiscoveryIndex {
    pub(crate) fn apply<K: IndexedObject>(&mut self, object: K) -> DiscoveryChanges {
        let (name, version, info) = object.into_entry();
        self.advance(K::KIND, version);
        K::store(self, name, info)
    }

    pub(crate) fn delete<K: IndexedObject>(&mut self, object: &K) -> DiscoveryChanges {
        self.advance(K::KIND, parse_resource_version(object.meta()));
        K::store(self, ObjectName::from_metadata(object.meta()), None)
    }

    /// Replaces all objects of a kind with a complete list that was requested at `listed_at`.
    pub(crate) fn replace_all<K: IndexedObject>(
        &mut self,
        list: Vec<(ObjectName, u64, Option<K::Info>)>,
        listed_at: Instant,
    ) -> DiscoveryChanges {
        let mut missing: HashSet<_> = K::names(self).into_iter().collect();
        self.statuses[K::KIND as usize] = WatchStatus::default();
        for (name, version, info) in list {
            missing.remove(&name);
            self.advance(K::KIND, version);
            K::store(self, name, info);
        }
        for name in missing {
            K::store(self, name, None);
        }
        self.statuses[K::KIND as usize].listed_at = Some(listed_at);
        DiscoveryChanges::everything()
    }

    /// Marks a kind as forbidden until its next complete list.
    pub(crate) fn set_forbidden(&mut self, kind: WatchedKind) -> DiscoveryChanges {
        match std::mem::replace(&mut self.statuses[kind as usize].is_forbidden, true) {
            true => DiscoveryChanges::default(),
            false => DiscoveryChanges::everything(),
        }
    }

    fn advance(&mut self, kind: WatchedKind, version: u64) {
        let status = &mut self.statuses[kind as usize];
        status.resource_version = status.resource_version.max(version);
    }

    /// Counts a pod in its group and makes it share the group's labels. Returns whether it is the first.
    fn join_group(&mut self, pod: &mut PodInfo) -> bool {
        let groups = self.pod_groups_by_namespace.entry(Arc::clone(&pod.name.namespace));
        let group = groups.or_default().entry((pod.labels.clone(), pod.account.clone()));
        pod.labels.share_allocation(&group.key().0);
        let count = group.or_default();
        *count += 1;
        *count == 1
    }

    /// Returns whether the pod was the last of its group.
    fn leave_group(&mut self, pod: &PodInfo) -> bool {
        let Some(groups) = self.pod_groups_by_namespace.get_mut(&pod.name.namespace) else {
            return false;
        };
        let Entry::Occupied(mut group) = groups.entry((pod.labels.clone(), pod.account.clone())) else {
            return false;
        };
        *group.get_mut() -= 1;
        if *group.get() > 0 {
            return false;
        }
        group.remove();
        if groups.is_empty() {
            self.pod_groups_by_namespace.remove(&pod.name.namespace);
        }
        true
    }

    /// Records what depends on a pod that was added or removed.
    fn record_pod_change(&self, pod: &PodInfo, has_group_changed: bool, changes: &mut DiscoveryChanges) {
        changes.pods.insert(pod.name.clone());
        // Another pod may gain or lose the address.
        let sharing = pod
            .addresses
            .iter()
            .filter_map(|address| self.pods_by_address.get(address));
        changes.pods.extend(sharing.flatten().map(|other| other.name.clone()));
        let listing = self.endpoints_at(&pod.addresses);
        changes.services.extend(listing.map(|(slice, _)| slice.service.clone()));
        // A list is reported as a change of everything, so its pods need no comparison.
        if has_group_changed && self.status(WatchedKind::Pods).is_synced() {
            let services = self.services.range(ObjectName::new(&pod.name.namespace, "")..);
            let neighbors = services.take_while(|(name, _)| name.namespace == pod.name.namespace);
            let affected = neighbors.filter(|(name, service)| {
                service.selects(&pod.labels) || pod.labels.declares_single_active(&name.name)
            });
            changes.services.extend(affected.map(|(name, _)| name.clone()));
        }
    }

    /// Records the pods whose endpoints in `slice` are not the same in `other`.
    fn record_slice_change(&self, slice: &SliceInfo, other: Option<&SliceInfo>, changes: &mut DiscoveryChanges) {
        changes.services.insert(slice.service.clone());
        let other = other.filter(|other| other.service == slice.service && other.ports == slice.ports);
        for endpoint in &slice.endpoints {
            if !other.is_some_and(|other| other.endpoints_at(endpoint.address).any(|same| same == endpoint)) {
                changes
                    .pods
                    .extend(self.endpoint_pod(endpoint).map(|pod| pod.name.clone()));
            }
        }
    }
}

fn link<K: Eq + Hash, T>(map: &mut HashMap<K, Vec<Arc<T>>>, key: K, value: &Arc<T>) {
    let values = map.entry(key).or_default();
    if !values.iter().any(|other| Arc::ptr_eq(other, value)) {
        // Most keys have one value.
        values.reserve_exact(1);
        values.push(Arc::clone(value));
    }
}

fn unlink<K: Eq + Hash, T>(map: &mut HashMap<K, Vec<Arc<T>>>, key: &K, value: &Arc<T>) {
    if let Some(values) = map.get_mut(key) {
        values.retain(|other| !Arc::ptr_eq(other, value));
        if values.is_empty() {
            map.remove(key);
        }
    }
}

impl IndexedObject for WatchedPod {
    const KIND: WatchedKind = WatchedKind::Pods;
    type Info = PodInfo;
    const SUMMARIZE: fn(Self) -> Option<PodInfo> = PodInfo::from_watched;

    fn names(index: &DiscoveryIndex) -> Vec<ObjectName> {
        index.pods.keys().cloned().collect()
    }

    fn store(index: &mut DiscoveryIndex, name: ObjectName, mut pod: Option<PodInfo>) -> DiscoveryChanges {
        let old = index.pods.remove(&name);
        let is_first = pod.as_mut().is_some_and(|pod| index.join_group(pod));
        let was_last = old.as_ref().is_some_and(|old| index.leave_group(old));
        let new = pod.map(Arc::new);
        if let Some(old) = &old {
            for address in &old.addresses {
                unlink(&mut index.pods_by_address, address, old);
            }
        }
        if let Some(new) = &new {
            for address in new.addresses.iter().filter(|_| !new.is_host_network) {
                link(&mut index.pods_by_address, *address, new);
            }
            index.pods.insert(new.name.clone(), Arc::clone(new));
        }
        let without_version = |pod: &Arc<PodInfo>| PodInfo {
            resource_version: 0,
            ..PodInfo::clone(pod)
        };
        let mut changes = DiscoveryChanges::default();
        if old.as_ref().map(without_version) != new.as_ref().map(without_version) {
            for (pod, has_group_changed) in [(old, was_last), (new, is_first)] {
                if let Some(pod) = pod {
                    index.record_pod_change(&pod, has_group_changed, &mut changes);
                }
            }
        }
        changes
    }
}

impl IndexedObject for Service {
    const KIND: WatchedKind = WatchedKind::Services;
    type Info = ServiceInfo;
    const SUMMARIZE: fn(Self) -> Option<ServiceInfo> = ServiceInfo::from_watched;

    fn names(index: &DiscoveryIndex) -> Vec<ObjectName> {
        index.services.keys().cloned().collect()
    }

    fn store(index: &mut DiscoveryIndex, name: ObjectName, service: Option<ServiceInfo>) -> DiscoveryChanges {
        let mut changes = DiscoveryChanges::default();
        if index.services.get(&name) != service.as_ref() {
            match service {
                Some(service) => index.services.insert(service.name.clone(), service),
                None => index.services.remove(&name),
            };
            changes.services.insert(name);
        }
        changes
    }
}

impl IndexedObject for EndpointSlice {
    const KIND: WatchedKind = WatchedKind::EndpointSlices;
    type Info = SliceInfo;
    const SUMMARIZE: fn(Self) -> Option<SliceInfo> = SliceInfo::from_watched;

    fn names(index: &DiscoveryIndex) -> Vec<ObjectName> {
        index.slices.keys().cloned().collect()
    }

    fn store(index: &mut DiscoveryIndex, name: ObjectName, slice: Option<SliceInfo>) -> DiscoveryChanges {
        let mut changes = DiscoveryChanges::default();
        if index.slices.get(&name).map(Arc::as_ref) == slice.as_ref() {
            return changes;
        }
        let (old, new) = (index.slices.remove(&name), slice.map(Arc::new));
        if let Some(old) = &old {
            unlink(&mut index.slices_by_service, &old.service, old);
            for endpoint in &old.endpoints {
                unlink(&mut index.slices_by_address, &endpoint.address, old);
            }
            index.record_slice_change(old, new.as_deref(), &mut changes);
        }
        if let Some(new) = new {
            link(&mut index.slices_by_service, new.service.clone(), &new);
            for endpoint in &new.endpoints {
                link(&mut index.slices_by_address, endpoint.address, &new);
            }
            index.record_slice_change(&new, old.as_deref(), &mut changes);
            index.slices.insert(new.name.clone(), new);
        }
        changes
    }
}

impl IndexedObject for NetworkPolicy {
    const KIND: WatchedKind = WatchedKind::NetworkPolicies;
    type Info = IngressPolicy;
    const SUMMARIZE: fn(Self) -> Option<IngressPolicy> = IngressPolicy::from_watched;

    fn names(index: &DiscoveryIndex) -> Vec<ObjectName> {
        index.ingress_policies.keys().cloned().collect()
    }

    fn store(index: &mut DiscoveryIndex, name: ObjectName, policy: Option<IngressPolicy>) -> DiscoveryChanges {
        let mut changes = DiscoveryChanges::default();
        if index.ingress_policies.get(&name) == policy.as_ref() {
            return changes;
        }
        // A list is reported as a change of everything.
        if index.status(Self::KIND).is_synced() {
            let neighbors = index.pods.keys().filter(|pod| pod.namespace == name.namespace);
            changes.pods.extend(neighbors.cloned());
        }
        match policy {
            Some(policy) => index.ingress_policies.insert(name, policy),
            None => index.ingress_policies.remove(&name),
        };
        changes
    }
}
