//! Finds the services behind App Mesh's host names, which can be in any DNS zone. Deterministic, no I/O.

use std::collections::BTreeMap;

use super::resources::to_label;
use crate::{
    input::Input,
    names::{ServiceRef, is_dns_label},
    source::Field,
};

pub(super) struct HostNames<'a> {
    input: &'a Input<'a>,
    /// The host that each service was named after, for nodes and for virtual services.
    renamed: BTreeMap<(&'static str, ServiceRef), String>,
}

impl<'a> HostNames<'a> {
    pub(super) fn new(input: &'a Input<'a>) -> Self {
        Self {
            input,
            renamed: BTreeMap::new(),
        }
    }

    /// `example.com` is not a service unless the input has a namespace `com`.
    fn find_service(&self, host: &str, own: &str) -> Option<ServiceRef> {
        let service = self.input.resolve_host(host, own)?;
        let is_explicit = host.contains(".svc") || self.input.options.services.contains_key(host);
        (is_explicit || self.input.sources.iter().any(|it| it.namespace() == service.namespace)).then_some(service)
    }

    /// Whether the host is neither a service nor in a private zone.
    pub(super) fn is_external(&self, host: &str, own: &str) -> bool {
        let is_private = !host.contains('.') || [".local", ".internal", "}"].iter().any(|end| host.ends_with(*end));
        !is_private && self.find_service(host, own).is_none()
    }

    /// A host in another zone becomes the service that is named after its first label.
    pub(super) fn resolve(&mut self, origin: &Field<'_>, kind: &'static str, host: &str) -> Option<ServiceRef> {
        let own = origin.source.namespace();
        let flag = format!("--service '{host}=SERVICE.NAMESPACE'");
        let service = self.find_service(host, own).or_else(|| {
            let first = host.split('.').next().filter(|it| !it.contains('$'));
            let name = first.map(to_label).filter(|name| is_dns_label(name));
            let name: String = name.or_else(|| origin.fail(format!("{host} is not a service; pass {flag}")))?;
            let service = ServiceRef::new(own, &name);
            let other = self
                .renamed
                .entry((kind, service.clone()))
                .or_insert_with(|| host.to_owned());
            if other.as_str() != host {
                return origin.fail(format!("{host} and {other} would both become {service}; pass {flag}"));
            }
            Some(service)
        })?;
        if !format!("{}.", service.host()).starts_with(&format!("{host}.")) {
            origin.note(format!(
                "{host} becomes the service {service}, and must be called by that name; {flag} chooses another"
            ));
        }
        Some(service)
    }
}
