//! Gateway and ListenerSet. What the Gateway API reports as a status condition is a warning here, not an error.
//! Deterministic, no I/O.

use super::{
    fields::{read_host_pattern, read_namespaced_name, read_reference},
    route::GROUP,
};
use crate::{
    model::Namespace,
    rules::{
        MANAGED_BY, ObjectMetadata, SpecField,
        gateway::{
            ANY_HOST, ClientCertificateMode, FrontendValidation, GATEWAY_CLASS, GatewaySpec, LabelRequirement,
            ListenerProtocol, ListenerSetSpec, ListenerSpec, NAMESPACE_NAME_LABEL, NamespaceFilter, TerminateMode,
        },
    },
};

const LISTENERS_MAX: usize = 64;
const TERMINATE_MODE_OPTION: &str = "gateway.istio.io/tls-terminate-mode";

pub(in crate::rules) fn read_gateway(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> GatewaySpec {
    let (own, class) = (&metadata.namespace, spec.get("gatewayClassName").required());
    if let Some(other) = class.text().filter(|class| *class != GATEWAY_CLASS) {
        class.warn(format!(
            "is not {GATEWAY_CLASS}, so no isthmus ingress serves this Gateway"
        ));
        // Its own controller decides which fields are valid.
        spec.mark_all_read();
        return GatewaySpec {
            class: other.into(),
            listeners: Vec::new(),
            allowed_listeners: NamespaceFilter::None,
            default_validation: None,
            validation_by_port: Vec::new(),
            backend_certificate: None,
        };
    }
    // The Kubernetes controller reads these to deploy the ingress.
    spec.skip_keys(&["addresses", "infrastructure"]);
    let scope = spec.get("defaultScope");
    scope.warn_if_present("is not supported: routes attach only through parentRefs");
    let (tls, allowed) = (spec.get("tls"), spec.get("allowedListeners").get("namespaces"));
    let (frontend, certificate) = (tls.get("frontend"), tls.get("backend").get("clientCertificateRef"));
    let read_port = |item: &SpecField<'_>| {
        let validation = read_validation(&item.get("tls"), own);
        Some((item.get("port").required().port()?, validation))
    };
    GatewaySpec {
        class: class.text().unwrap_or_default().into(),
        listeners: read_listeners(spec, metadata),
        allowed_listeners: read_namespaces(&allowed, metadata, &["None", "Same", "All", "Selector"]),
        default_validation: read_validation(&frontend.get("default"), own),
        validation_by_port: frontend.get("perPort").read_items(read_port),
        backend_certificate: certificate.present().and_then(|it| read_reference(&it, own, "Secret")),
    }
}

pub(in crate::rules) fn read_listener_set(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> Option<ListenerSetSpec> {
    let listeners = read_listeners(spec, metadata);
    let parent = spec.get("parentRef").required();
    let (group, kind) = (
        parent.get("group").one_of(&[GROUP]),
        parent.get("kind").one_of(&["Gateway"]),
    );
    let gateway = read_namespaced_name(&parent, &metadata.namespace)?;
    group.and(kind).map(|_| ListenerSetSpec { gateway, listeners })
}

fn read_validation(tls: &SpecField<'_>, own: &Namespace) -> Option<FrontendValidation> {
    let field = tls.get("validation").present()?;
    let (references, mode) = (field.get("caCertificateRefs").required(), field.get("mode"));
    references.reject_if_empty("is empty; name a ConfigMap with ca.crt");
    let authorities = references.read_items(|item| read_reference(item, own, "ConfigMap"));
    let mode = if mode.one_of(&["AllowValidOnly", "AllowInsecureFallback"]) == Some("AllowInsecureFallback") {
        mode.warn("accepts clients without a valid certificate");
        ClientCertificateMode::InsecureFallback
    } else {
        ClientCertificateMode::Required
    };
    Some(FrontendValidation { authorities, mode })
}

fn read_listeners(spec: &SpecField<'_>, owner: &ObjectMetadata) -> Vec<ListenerSpec> {
    let list = spec.get("listeners").required();
    list.reject_if_empty("is empty; add a listener with a name, port and protocol");
    let mut listeners: Vec<ListenerSpec> = Vec::new();
    for field in list.items_up_to(LISTENERS_MAX) {
        let Some(listener) = read_listener(&field, owner) else {
            continue;
        };
        if listeners.iter().any(|other| other.name == listener.name) {
            field.get("name").reject("duplicates the name of an earlier listener");
        }
        let is_same = |other: &ListenerSpec| {
            (other.port, other.protocol, &other.hostname) == (listener.port, listener.protocol, &listener.hostname)
        };
        if listener.protocol.is_some() && listeners.iter().any(is_same) {
            field.warn_keep_checking("has the port and hostname of an earlier listener, so neither is served");
        }
        listeners.push(listener);
    }
    listeners
}

fn read_listener(field: &SpecField<'_>, owner: &ObjectMetadata) -> Option<ListenerSpec> {
    let (tls, routes, hostname) = (field.get("tls"), field.get("allowedRoutes"), field.get("hostname"));
    let protocol = read_protocol(&field.get("protocol").required(), &tls);
    let references = tls.get("certificateRefs");
    let certificates = references.read_items(|item| read_reference(item, &owner.namespace, "Secret"));
    let terminate_mode = read_terminate_mode(&tls.get("options"), protocol);
    if terminate_mode == TerminateMode::IstioMutual {
        if !certificates.is_empty() {
            references.warn_keep_checking("has no effect with ISTIO_MUTUAL, which uses the mesh's certificates");
        }
    } else if certificates.is_empty() && protocol.is_some_and(ListenerProtocol::terminates_tls) {
        references.warn_keep_checking("names no Secret, so the listener is not served");
    }
    if protocol == Some(ListenerProtocol::Tcp) {
        hostname.reject_if_present("does not apply to TCP, which has no host names; remove it");
    }
    let kinds = routes.get("kinds").read_items(|item| read_route_kind(item, protocol));
    let namespaces = read_namespaces(&routes.get("namespaces"), owner, &["Same", "All", "Selector"]);
    let hostname = read_host_pattern(&hostname).unwrap_or_else(|| ANY_HOST.into());
    let (name, port) = (field.get("name").required(), field.get("port").required());
    Some(ListenerSpec {
        name: name.text()?.into(),
        port: port.port()?,
        protocol,
        hostname,
        certificates,
        namespaces,
        kinds,
        terminate_mode,
    })
}

/// Never rejects, because stored objects may have options of any type.
fn read_terminate_mode(options: &SpecField<'_>, protocol: Option<ListenerProtocol>) -> TerminateMode {
    let mode = options.raw().and_then(|all| all.get(TERMINATE_MODE_OPTION));
    let no_effect = format!("has no effect: the only option is {TERMINATE_MODE_OPTION}, where TLS is terminated");
    let Some(mode) = mode.filter(|_| protocol.is_some_and(ListenerProtocol::terminates_tls)) else {
        options.warn_if_present(&no_effect);
        return TerminateMode::Simple;
    };
    options.warn_other_keys(&[TERMINATE_MODE_OPTION], &no_effect);
    match mode.as_str() {
        Some("SIMPLE") => TerminateMode::Simple,
        Some("ISTIO_MUTUAL") => TerminateMode::IstioMutual,
        Some("MUTUAL") => TerminateMode::Mutual(ClientCertificateMode::Required),
        Some("OPTIONAL_MUTUAL") => TerminateMode::Mutual(ClientCertificateMode::Optional),
        _ => {
            let text =
                "is not supported, so the listener refuses all clients; use MUTUAL, OPTIONAL_MUTUAL or ISTIO_MUTUAL";
            options.get(TERMINATE_MODE_OPTION).warn(text);
            TerminateMode::Unsupported
        }
    }
}

fn read_protocol(field: &SpecField<'_>, tls: &SpecField<'_>) -> Option<ListenerProtocol> {
    let mode = tls.get("mode");
    let terminates = mode.one_of(&["Terminate", "Passthrough"]) == Some("Terminate");
    match field.text()? {
        "HTTP" | "TCP" if tls.is_some() => tls.reject_as_none("needs the protocol HTTPS or TLS"),
        "HTTP" => Some(ListenerProtocol::Http),
        "TCP" => Some(ListenerProtocol::Tcp),
        "HTTPS" if terminates => Some(ListenerProtocol::Https),
        "HTTPS" => mode.reject_as_none("must be Terminate for HTTPS; use the protocol TLS for Passthrough"),
        "TLS" if terminates => Some(ListenerProtocol::TlsTerminate),
        "TLS" => Some(ListenerProtocol::TlsPassthrough),
        _ => {
            field.warn("is not supported, so the listener is not served; use HTTP, HTTPS, TLS or TCP");
            None
        }
    }
}

fn read_route_kind(field: &SpecField<'_>, protocol: Option<ListenerProtocol>) -> Option<Box<str>> {
    let group = field.get("group").text().unwrap_or(GROUP);
    let kind = field.get("kind").required().text()?;
    let supported = protocol.map(ListenerProtocol::route_kinds);
    if let Some(supported) = supported.filter(|all| group != GROUP || !all.contains(&kind)) {
        field.warn_keep_checking(format!(
            "is not served by this protocol; use {}",
            supported.join(" or ")
        ));
    }
    Some(if group == GROUP {
        kind.into()
    } else {
        format!("{group}/{kind}").into()
    })
}

/// Parses `{from, selector}`. The first of `modes` is the default.
fn read_namespaces(field: &SpecField<'_>, owner: &ObjectMetadata, modes: &[&'static str]) -> NamespaceFilter {
    let selector = field.get("selector");
    let mut requirements = read_label_selector(&selector);
    let needs_labels = requirements.iter().any(|it| *it.key != *NAMESPACE_NAME_LABEL);
    if needs_labels && owner.labels.get(MANAGED_BY.0) == Some(MANAGED_BY.1) {
        // The cluster's labels may arrive after a route, and until then every negated requirement would hold.
        requirements.push(LabelRequirement {
            key: MANAGED_BY.0.into(),
            values: None,
            is_negated: false,
        });
    }
    match field.get("from").one_of(modes) {
        Some("Same") => NamespaceFilter::Only(owner.namespace.clone()),
        Some("All") => NamespaceFilter::All,
        Some("Selector") if selector.is_some() => NamespaceFilter::Selector(requirements),
        Some("Selector") => {
            selector.warn("is missing, so no namespace is allowed");
            NamespaceFilter::None
        }
        _ => NamespaceFilter::None,
    }
}

fn read_label_selector(field: &SpecField<'_>) -> Vec<LabelRequirement> {
    let mut requirements = field.get("matchExpressions").read_items(|item| {
        let values = item.get("values").read_items(|value| value.text().map(Box::from));
        let (key, operator) = (item.get("key").required(), item.get("operator").required());
        let operator = operator.one_of(&["In", "NotIn", "Exists", "DoesNotExist"])?;
        Some(LabelRequirement {
            key: key.text()?.into(),
            values: matches!(operator, "In" | "NotIn").then_some(values),
            is_negated: matches!(operator, "NotIn" | "DoesNotExist"),
        })
    });
    let labels = field.get("matchLabels").entries();
    requirements.extend(labels.into_iter().filter_map(|(key, value)| {
        Some(LabelRequirement {
            key: key.into(),
            values: Some(vec![value.required().text()?.into()]),
            is_negated: false,
        })
    }));
    requirements
}
