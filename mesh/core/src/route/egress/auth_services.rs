//! Egress guardrails for the connections that a proxy opens itself: to external authorization providers, and to JWT
//! issuers for their keys. Deterministic, no I/O.

use std::net::IpAddr;

use http::{Uri, uri::Scheme};

use super::{EgressAddressFilter, canonicalize_host, guardrails::EgressGuardrails};
use crate::{
    model::{Namespace, ObjectId, ServiceName, Timestamp},
    names::host::strip_service_suffix,
    route::ClientAttributes,
    rules::{
        Spec,
        access::{ExtAuthzProvider, JwksSource, is_root_namespace},
    },
    view::View,
};

/// Decides which providers and issuers the proxies of one namespace may contact. The default allows all.
#[derive(Debug, Default)]
pub struct AuthServiceEgress {
    namespace: Option<Namespace>,
    guardrails: EgressGuardrails,
    /// For its ServiceSelectors, whose Services are not external.
    view: Option<Box<View>>,
    /// What root namespaces name is allowed, because they have the same authors as the guardrails.
    root_providers: Vec<Box<str>>,
    root_keys: Vec<JwksSource>,
}

impl AuthServiceEgress {
    #[must_use]
    pub fn compile(view: &View, namespace: &Namespace) -> Self {
        let mut egress = Self {
            namespace: Some(namespace.clone()),
            guardrails: EgressGuardrails::compile(view, &ClientAttributes::in_namespace(Some(namespace))),
            ..Self::default()
        };
        if egress.guardrails.is_empty() {
            return egress;
        }
        egress.view = Some(Box::new(view.clone()));
        let objects = ["ExternalAuthorization", "RequestAuthentication"].map(|kind| view.local_objects_of(kind));
        let objects = objects.into_iter().flatten();
        for parsed in objects.filter(|it| is_root_namespace(it.object.id.namespace())) {
            match &parsed.rule {
                Spec::Provider(provider) => egress.root_providers.push(provider.address.clone()),
                Spec::Tokens(tokens) => egress.root_keys.extend(tokens.issuers.iter().map(|it| it.keys.clone())),
                _ => {}
            }
        }
        egress
    }

    /// The error is the guardrail that denies the provider's address.
    pub fn check_provider(&self, provider: &ExtAuthzProvider, now: Timestamp) -> Result<(), &ObjectId> {
        if self.guardrails.is_empty() || self.root_providers.contains(&provider.address) {
            return Ok(());
        }
        let (host, port) = provider.address.rsplit_once(':').unwrap_or_default();
        self.check_host(host, port.parse().unwrap_or_default(), now)
    }

    /// Checks one URL on the way to `keys`: their own, or one from a redirect or a discovery document. The error is the
    /// guardrail that denies it.
    pub fn check_key_url(&self, keys: &JwksSource, url: &Uri, now: Timestamp) -> Result<(), &ObjectId> {
        if self.root_keys.contains(keys) {
            return Ok(());
        }
        let default_port = if url.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };
        self.check_host(
            url.host().unwrap_or_default(),
            url.port_u16().unwrap_or(default_port),
            now,
        )
    }

    fn check_host(&self, host: &str, port: u16, now: Timestamp) -> Result<(), &ObjectId> {
        match self.guardrails.check_allowed(&canonicalize_host(host), port, now) {
            Err(guardrail) if !self.is_internal(host) => Err(guardrail),
            _ => Ok(()),
        }
    }

    /// Whether `host` is the proxy's own host or a Kubernetes Service.
    fn is_internal(&self, host: &str) -> bool {
        let Some(view) = &self.view else { return false };
        if let Ok(address) = canonicalize_host(host).parse::<IpAddr>() {
            let is_private = !EgressAddressFilter::default().allows(address);
            return address.is_loopback() || is_private && view.cluster_ips().any(|it| it == address);
        }
        let lower = host.to_ascii_lowercase();
        // A final dot skips the cluster's search domains, so `opa.shop.` is a name on the internet.
        let host = lower
            .strip_suffix('.')
            .filter(|it| it.ends_with(".local"))
            .unwrap_or(&lower);
        let stem = strip_service_suffix(host);
        let is_qualified = stem != host;
        let (name, namespace, may_be_public) = match stem.split('.').collect::<Vec<_>>()[..] {
            ["localhost"] => return true,
            [name] => (name, self.namespace.as_ref().map_or("", Namespace::as_str), false),
            [name, namespace] => (name, namespace, !is_qualified),
            [_pod, name, namespace] if is_qualified => (name, namespace, false),
            _ => return false,
        };
        // These have no ServiceSelector, and no team can point them elsewhere.
        if matches!(
            (name, namespace),
            ("kubernetes", "default") | (_, "kube-system" | "isthmus-system")
        ) {
            return true;
        }
        let Ok(service) = ServiceName::parse(&format!("{name}.{namespace}")) else {
            return false;
        };
        // While a headless Service has no pods, the resolver tries its short name on the internet.
        let found = view.selectors_of(&service).next();
        found.is_some_and(|it| !(may_be_public && it.cluster_ips.is_empty()))
    }
}
