//! The tree of rate limit descriptors that filters and ConfigMaps define. Deterministic, no I/O.

use crate::rules::access::{DescriptorLimit, DomainLimit, LimitDescriptor, limit::DescriptorKey};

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
