//! The tree of rate limit descriptors that filters and ConfigMaps define. Deterministic, no I/O.

use crate::rules::access::{DescriptorLimit, LimitDescriptor, RequestRate, limit::DescriptorKey};

/// A node of a rate limit descriptor tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DescriptorNode {
    pub(super) key: Box<str>,
    /// `None` matches any value.
    pub(super) value: Option<Box<str>>,
    /// The limit that an EnvoyFilter enforces.
    pub(super) limit: Option<DescriptorLimit>,
    /// The limit as the rate limit service applies it.
    pub(super) service_limit: Option<DomainLimit>,
    /// Whether all values that match the wildcard share one counter of the rate limit service.
    pub(super) shares_counter: bool,
    pub(super) children: Vec<DescriptorNode>,
}

impl LimitDescriptor {
    /// Builds a descriptor without a limit that matches any value of `key`.
    pub(super) fn without_limit(key: DescriptorKey, below: Vec<Self>) -> Self {
        Self {
            key,
            value: None,
            limit: None,
            below,
        }
    }
}

/// The `rate_limit` of a descriptor in a ConfigMap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DomainLimit {
    /// `None` if unlimited.
    pub rate: Option<RequestRate>,
    /// Whether hits are counted but never rejected.
    pub is_shadow: bool,
    pub name: Option<Box<str>>,
    /// The names of the limits that do not apply to a request to which this one does.
    pub replaces: Vec<Box<str>>,
}
