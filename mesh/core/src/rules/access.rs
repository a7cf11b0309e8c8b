//! Parsers and matchers for the kinds that control access to a workload. `crate::access` combines them for one
//! workload. Deterministic, no I/O.

pub(super) mod call;
pub(crate) mod envoy;
pub(crate) mod limit;
mod path;
pub(super) mod peer;
pub(super) mod policy;
pub(super) mod priority;
pub(super) mod provider;
pub(super) mod same_mesh;
pub(super) mod target;
mod term;
mod text;
pub(super) mod token;

pub use super::matching::escape::percent_decode;
pub use call::{AccessRequest, HttpAttributes, IngressClient, JwtClaims, UnspecifiedMode};
pub use envoy::{DescriptorEntry, DescriptorMatch, DomainLimit, RateLimitDomain, RateLimitFilter};
pub use limit::{DescriptorLimit, LimitDescriptor, RequestLimitSpec, RequestRate, TokenBucketSpec};
pub use path::NormalizedPath;
pub use peer::{MtlsMode, PeerAuthenticationSpec};
pub use policy::{AuthorizationPolicySpec, PolicyAction};
pub use priority::{PriorityClass, RequestPrioritySpec};
pub use provider::{ExtAuthzOptions, ExtAuthzProtocol, ExtAuthzProvider};
pub(crate) use same_mesh::MeshDomains;
pub use same_mesh::SameMeshSpec;
pub use target::PolicyTarget;
pub use term::header_names_collide;
pub use token::{JwksSource, JwtRequirement, JwtRule, RequestAuthenticationSpec, TokenLocation};

use super::SpecField;
use crate::model::{Labels, Namespace};

/// The root namespaces. Their objects without a selector apply to all workloads of the region.
pub const ROOT_NAMESPACES: [&str; 2] = ["istio-system", "isthmus-system"];

/// Whether `namespace` is a root namespace.
#[must_use]
pub fn is_root_namespace(namespace: &Namespace) -> bool {
    ROOT_NAMESPACES.contains(&namespace.as_str())
}

/// Parses `selector.matchLabels`. An empty result selects every workload.
pub(super) fn read_selector(spec: &SpecField<'_>) -> Labels {
    for target in ["targetRef", "targetRefs"].map(|key| spec.get(key)) {
        target.reject_if_present(
            "is supported only for Gateways and Services, in an AuthorizationPolicy, RequestAuthentication or \
             RequestLimit; choose workloads by selector.matchLabels",
        );
    }
    let labels = spec.get("selector").get("matchLabels");
    let read = |(key, value): &(&str, SpecField<'_>)| {
        let text = value.text()?;
        if key.is_empty() || key.contains('*') || text.contains('*') {
            value.reject("has a '*'; labels must match exactly");
        }
        Some((Box::<str>::from(*key), Box::<str>::from(text)))
    };
    labels.entries().iter().filter_map(read).collect::<Labels>()
}
