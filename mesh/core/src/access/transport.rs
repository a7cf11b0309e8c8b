//! How clients must connect to a workload, from its PeerAuthentications and Sidecars. Deterministic, no I/O.

use std::collections::BTreeMap;

use super::{EffectiveMtlsModes, PolicyWorkload, compiled::get_workload_selector};
use crate::{
    rules::{ParsedObject, SidecarListener, Spec, access::MtlsMode},
    spiffe::SpiffeId,
    view::View,
};

/// One snapshot, so that a port that changes between `STRICT` and its own TLS never has neither.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct InboundTransport {
    pub modes: EffectiveMtlsModes,
    /// Whether the mesh's mutual TLS must be TLS 1.3.
    pub requires_tls13: bool,
    /// The ingresses whose `client-cert` header is believed.
    pub client_cert_sources: Vec<SpiffeId>,
    pub listeners: BTreeMap<u16, SidecarListener>,
}

impl InboundTransport {
    #[must_use]
    pub fn compile(view: &View, workload: &PolicyWorkload) -> Self {
        let mut transport = Self {
            modes: EffectiveMtlsModes::compile(view, workload),
            ..Self::default()
        };
        for parsed in view.peer_authentications(&workload.namespace) {
            if let Spec::PeerMode(spec) = &parsed.rule
                && get_workload_selector(parsed).is_some_and(|selector| workload.labels.has_all(selector))
            {
                transport.requires_tls13 |= spec.requires_tls13;
                transport
                    .client_cert_sources
                    .extend_from_slice(&spec.client_cert_sources);
            }
        }
        let objects = ParsedObject::oldest_first(view.local_objects_in("Sidecar", &workload.namespace));
        let mut sidecars = Vec::from_iter(objects.into_iter().filter_map(|parsed| match &parsed.rule {
            Spec::Sidecar(spec) if workload.labels.has_all(&spec.selector) => Some(spec),
            _ => None,
        }));
        sidecars.sort_by_key(|spec| spec.selector.is_empty());
        for mut listener in sidecars.into_iter().flat_map(|spec| spec.listeners.clone()) {
            // Only the mesh's mutual TLS satisfies STRICT.
            if matches!(transport.modes.for_port(listener.port), Some((MtlsMode::Strict, _))) {
                listener.tls = None;
            }
            if let Some(Ok(tls)) = &mut listener.tls {
                tls.requires_tls13 |= transport.requires_tls13;
            }
            transport.listeners.entry(listener.port).or_insert(listener);
        }
        transport
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        access::tests::{build_view, build_workload},
        rules::testing::build_test_object,
    };

    fn compile(objects: &[Value]) -> InboundTransport {
        InboundTransport::compile(&build_view(objects), &build_workload())
    }

    #[test]
    fn a_minimum_version_fails_closed_and_hides_no_mode() {
        let build = |spec: Value| build_test_object("security.istio.io/v1", "PeerAuthentication", &spec);
        for version in ["1.3", "TLSV1_3"] {
            let mut older = build(json!({}));
            older["metadata"]["name"] = json!("older");
            older["metadata"]["annotations"] = json!({"isthmus.dev/min-tls-version": version});
            let transport = compile(&[older, build(json!({"mtls": {"mode": "STRICT"}}))]);
            assert!(transport.requires_tls13, "{version}");
            assert!(matches!(transport.modes.for_port(80), Some((MtlsMode::Strict, _))));
        }
    }

    #[test]
    fn tls_that_cannot_be_enforced_closes_its_port() {
        for (mode, egress, is_open) in [
            ("SIMPLE", "ALLOW_ANY", true),
            ("MUTUAL", "ALLOW_ANY", false),
            ("SIMPLE", "TYPO", false),
        ] {
            let tls = json!({"mode": mode, "serverCertificate": "/a", "privateKey": "/b"});
            let listener = json!({"port": {"number": 443}, "tls": tls});
            let spec = json!({"ingress": [listener], "outboundTrafficPolicy": {"mode": egress}});
            let transport = compile(&[build_test_object("networking.istio.io/v1", "Sidecar", &spec)]);
            let found = transport.listeners[&443].tls.as_ref().map(Result::is_ok);
            assert_eq!(found, Some(is_open), "{spec}");
        }
    }

    #[test]
    fn an_unreadable_list_of_ingresses_trusts_nobody() {
        let mut object = build_test_object("security.istio.io/v1", "PeerAuthentication", &json!({}));
        object["metadata"]["annotations"] = json!({"isthmus.dev/client-cert-from": "eu/ns/edge/sa/front"});
        let sources = compile(&[object]).client_cert_sources;
        assert_eq!(sources.len(), 1);
        assert_eq!(sources[0].trust_domain().as_str(), "unreadable.invalid");
    }

    #[test]
    fn the_minimum_version_covers_listeners() {
        let mut minimum = build_test_object("security.istio.io/v1", "PeerAuthentication", &json!({}));
        minimum["metadata"]["annotations"] = json!({"isthmus.dev/min-tls-version": "1.3"});
        let tls = json!({"mode": "SIMPLE", "serverCertificate": "/a", "privateKey": "/b", "httpsRedirect": false});
        let spec = json!({"ingress": [{"port": {"number": 443}, "tls": tls}]});
        let transport = compile(&[minimum, build_test_object("networking.istio.io/v1", "Sidecar", &spec)]);
        assert!(matches!(&transport.listeners[&443].tls, Some(Ok(tls)) if tls.requires_tls13));
    }
}
