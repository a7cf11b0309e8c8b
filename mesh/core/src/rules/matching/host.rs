//! Host names in rules. A short name is resolved in the rule's namespace. Unlike in Istio, where it would be external,
//! `pay.shop` is the mesh service of that name. Deterministic, no I/O.

use std::{fmt, sync::Arc};

use crate::{
    model::{Namespace, ServiceName},
    names::host::{NameError, SERVICE_SUFFIXES, parse_host_name, strip_service_suffix},
    rules::SpecField,
};

/// A host that a rule applies or routes to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RuleHost {
    /// A service of the mesh.
    Service(ServiceName),
    /// An external host, in lower case.
    Outside(Box<str>),
    /// A wildcard host: `*.example.com` or `*`.
    Wildcard(Box<str>),
}

impl RuleHost {
    /// Returns the service name if this is a mesh service.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceName> {
        match self {
            Self::Service(name) => Some(name),
            Self::Outside(_) | Self::Wildcard(_) => None,
        }
    }

    /// Whether this is a name such as `data.svc.cluster.local`, which is neither a service nor outside the mesh.
    pub(crate) fn lacks_namespace(&self) -> bool {
        matches!(self, Self::Outside(name) if lacks_namespace(name))
    }

    /// Whether this cannot name a service.
    pub(crate) fn is_external(&self) -> bool {
        self.service().is_none() && !self.is_mesh_wildcard()
    }

    /// Whether this destination is the external host that a client called, which is also what a wildcard means there.
    pub(crate) fn stands_for(&self, host: &str) -> bool {
        matches!(self, Self::Wildcard(_)) || self.to_string() == host
    }

    /// If this is a wildcard that matches a name of the service, returns how many bytes its `*` stands for. Fewer is
    /// more specific.
    #[must_use]
    pub fn wildcard_distance(&self, service: &ServiceName) -> Option<usize> {
        let Self::Wildcard(pattern) = self else { return None };
        let end = pattern.trim_start_matches('*');
        let names = SERVICE_SUFFIXES
            .iter()
            .chain(&[""])
            .map(|suffix| format!("{service}{suffix}"));
        names.filter_map(|name| name.strip_suffix(end).map(str::len)).min()
    }

    /// Whether this is a wildcard that matches only services, such as `*.shop.svc.cluster.local`, or that may match
    /// some, such as `*.shop`.
    pub(crate) fn is_mesh_wildcard(&self) -> bool {
        let Self::Wildcard(pattern) = self else { return false };
        let end = pattern.trim_start_matches('*');
        let overlaps = |suffix: &&str| end.ends_with(*suffix) || suffix.ends_with(end);
        end.matches('.').count() == 1 || SERVICE_SUFFIXES.iter().any(overlaps)
    }
}

impl fmt::Display for RuleHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => name.fmt(f),
            Self::Outside(host) | Self::Wildcard(host) => f.write_str(host),
        }
    }
}

/// A host, with an optional port and subset.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteDestination {
    pub host: RuleHost,
    /// The port. `None` uses the requested port, or the only one.
    pub port: Option<u16>,
    /// A subset that a DestinationRule names.
    pub subset: Option<Box<str>>,
}

/// Parses a host, recording an error if it is invalid.
#[must_use]
pub fn read_host(field: &SpecField<'_>, own: &Namespace) -> Option<RuleHost> {
    let text = field.text()?;
    let lower = text.trim_end_matches('.').to_ascii_lowercase();
    if lower == "*" || lower.starts_with("*.") && is_dns_name(&lower[2..]) {
        return Some(RuleHost::Wildcard(lower.into()));
    }
    match parse_host_name(text, own) {
        Ok(name) if name.region.is_none() => Some(RuleHost::Service(name.service)),
        Err(NameError::Foreign(_)) if is_dns_name(&lower) => Some(RuleHost::Outside(lower.into())),
        Err(_) if is_dns_name(&lower) && lacks_namespace(&lower) => {
            field.warn("has no namespace: it names no service, and only a Gateway can serve it as a host");
            Some(RuleHost::Outside(lower.into()))
        }
        Ok(_) => field.reject_as_none(format!(
            "{text} names one region; write the service, <name>.<namespace>"
        )),
        Err(error) => field.reject_as_none(error.to_string()),
    }
}

fn lacks_namespace(name: &str) -> bool {
    let stem = strip_service_suffix(name);
    stem != name && !stem.contains('.')
}

/// Parses a host that clients of an ingress ask for: a name, `*.example.com` or `*`.
pub(in crate::rules) fn parse_host_pattern(text: &str) -> Result<Arc<str>, &'static str> {
    let lower = text.trim_end_matches('.').to_ascii_lowercase();
    if lower == "*" || is_dns_name(lower.strip_prefix("*.").unwrap_or(&lower)) {
        return Ok(lower.into());
    }
    Err("is not a host name; write for example shop.example or *.shop.example, without a port")
}

/// Whether `text` is a valid DNS host name.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        let inner = label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        !label.is_empty() && label.len() <= 63 && inner && !label.starts_with('-') && !label.ends_with('-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}
