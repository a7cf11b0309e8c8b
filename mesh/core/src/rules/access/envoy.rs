//! Envoy-style rate limits. An EnvoyFilter defines how requests are classified, and either a per-replica token bucket
//! or the domain of a ConfigMap with global limits. Both are converted to RequestLimit descriptors.
//! Deterministic, no I/O.

mod action;
mod config_map;
mod descriptor;
mod lookup;
mod patch;

use std::sync::Arc;

use http::HeaderMap;

use self::{action::RateLimitActions, descriptor::DescriptorNode};
use super::{DescriptorLimit, LimitDescriptor, PolicyTarget, RequestLimitSpec, TokenBucketSpec, limit::DescriptorKey};
use crate::model::{Labels, Namespace, ObjectId};

pub(in crate::rules) use self::config_map::{has_descriptors, parse_domains};
pub use self::descriptor::DomainLimit;
pub use self::lookup::{DescriptorEntry, DescriptorMatch};
pub(in crate::rules) use self::patch::parse_patch;

/// The rate limit configuration in an EnvoyFilter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RateLimitFilter {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// The Gateways that it applies to. If there are any, it selects no workload.
    pub targets: Vec<PolicyTarget>,
    /// Whether a patch has a context other than `SIDECAR_INBOUND`.
    pub applies_to_ingress: bool,
    /// The domains of all patches.
    domains: Vec<Box<str>>,
    pub(crate) at_sidecar: RateLimitPatches,
    pub(crate) at_ingress: RateLimitPatches,
}

/// What the patches of an EnvoyFilter configure at one kind of proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RateLimitPatches {
    /// Per-replica limits.
    local: Vec<LocalRateLimit>,
    /// Domains of global limits.
    domains: Vec<Box<str>>,
    /// The `rate_limits` entries that classify requests.
    rate_limits: Vec<RateLimitActions>,
    /// Headers added to rate-limited responses.
    headers: HeaderMap,
}

impl RateLimitPatches {
    pub(crate) fn is_empty(&self) -> bool {
        self.local.is_empty() && self.domains.is_empty() && self.rate_limits.is_empty()
    }

    fn merge(&mut self, other: Self) {
        self.local.extend(other.local);
        self.domains.extend(other.domains);
        self.rate_limits.extend(other.rate_limits);
        for (name, value) in &other.headers {
            self.headers.append(name, value.clone());
        }
    }
}

impl RateLimitFilter {
    /// Creates a filter without any limits.
    pub(in crate::rules) fn new(selector: Labels) -> Self {
        Self {
            selector,
            ..Self::default()
        }
    }

    /// Whether the filter configures no rate limiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.at_sidecar.is_empty() && self.at_ingress.is_empty()
    }

    /// Adds a patch for the proxies that its `match.context` names.
    fn add_patch(&mut self, context: Option<&str>, patch: RateLimitPatches) {
        self.domains.extend_from_slice(&patch.domains);
        // A sidecar that is selected as a gateway runs beside another ingress, such as nginx.
        if context != Some("GATEWAY") || !self.selector.is_empty() {
            self.at_sidecar.merge(patch.clone());
        }
        if !matches!(context, Some("SIDECAR_INBOUND" | "SIDECAR_OUTBOUND")) {
            self.applies_to_ingress = true;
            self.at_ingress.merge(patch);
        }
    }

    /// Returns the referenced global rate limit domains.
    #[must_use]
    pub fn domains(&self) -> &[Box<str>] {
        &self.domains
    }
}

/// The token buckets of one local rate limit patch.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LocalRateLimit {
    /// The requests that the limit applies to.
    scope: DescriptorKey,
    /// The default bucket for all of those requests.
    bucket: Option<TokenBucketSpec>,
    /// Buckets for specific descriptors.
    nodes: Vec<DescriptorNode>,
    /// How requests are classified. If empty, the routes' `rate_limits` are used.
    rate_limits: Vec<RateLimitActions>,
}

/// The global limits of one domain, from a ConfigMap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateLimitDomain {
    pub name: Box<str>,
    nodes: Vec<DescriptorNode>,
}

/// Converts a workload's filters to request limits, one per filter, with its name.
pub(crate) fn compile_limits<'a>(
    filters: &[(&ObjectId, &RateLimitPatches)],
    domain: impl Fn(&Namespace, &str) -> Option<&'a RateLimitDomain>,
) -> Vec<(Arc<str>, Arc<RequestLimitSpec>)> {
    let routes: Vec<&RateLimitActions> = filters.iter().flat_map(|(_, filter)| &filter.rate_limits).collect();
    let of = |(id, filter): &(&ObjectId, &RateLimitPatches)| {
        let mut descriptors = Vec::new();
        for local in &filter.local {
            let own: Vec<&RateLimitActions> = local.rate_limits.iter().collect();
            let counted = if own.is_empty() { &routes } else { &own };
            let below = counted.iter().map(|actions| actions.to_descriptor(&local.nodes));
            descriptors.push(LimitDescriptor::without_limit(local.scope.clone(), below.collect()));
            // Checked last, so that requests rejected by a descriptor use no token of the default bucket.
            let mut default = LimitDescriptor::without_limit(local.scope.clone(), Vec::new());
            default.limit = local.bucket.map(DescriptorLimit::PerCopy);
            descriptors.push(default);
        }
        for domain in filter.domains.iter().filter_map(|name| domain(id.namespace(), name)) {
            let counted = routes.iter().map(|counted| counted.to_descriptor(&domain.nodes));
            descriptors.extend(counted);
            if routes.is_empty() {
                // Without rate limit actions Envoy would count nothing, so infer the actions from the descriptor keys.
                let inferred = infer_descriptors(&domain.nodes);
                descriptors.push(LimitDescriptor::without_limit(DescriptorKey::Generic, inferred));
            }
        }
        let limits = RequestLimitSpec {
            descriptors,
            headers: filter.headers.clone(),
            ..RequestLimitSpec::default()
        };
        (id.to_string().into(), Arc::new(limits))
    };
    let limits = filters.iter().map(of);
    limits.filter(|(_, limits)| !limits.descriptors.is_empty()).collect()
}

/// Converts Envoy descriptor nodes to RequestLimit descriptors, reading each key as the name of a request attribute.
fn infer_descriptors(nodes: &[DescriptorNode]) -> Vec<LimitDescriptor> {
    let read = |node: &DescriptorNode| {
        Some(LimitDescriptor {
            key: DescriptorKey::from_name(&node.key)?,
            value: node.value.clone(),
            limit: node.limit,
            below: infer_descriptors(&node.children),
        })
    };
    nodes.iter().filter_map(read).collect()
}

#[cfg(test)]
mod tests;
