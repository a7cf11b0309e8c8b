//! Resolves the Gateways of an ingress into ports, listeners and the points that routes attach to. Deterministic, no I/O.

mod gateway_api;
mod istio;

use std::{collections::BTreeMap, fmt, sync::Arc};

use super::{
    condition::Problem,
    listener::{EdgeListener, EdgePort},
};
use crate::{
    model::{Labels, Namespace, ServiceName},
    route::ClientAttributes,
    rules::{
        Spec,
        gateway::{
            CertificateRef, GATEWAY_CLASS, GatewayParentKind, ListenerProtocol, NamespaceFilter, NamespacedName,
        },
    },
    view::View,
};

/// The label that the Gateway API gives to the pods of a Gateway. An ingress on a machine has it too.
pub const GATEWAY_NAME_LABEL: &str = "gateway.networking.k8s.io/gateway-name";
/// Marks a registered workload as an ingress. Its value is `gateway-api` or `istio`.
const INGRESS_LABEL: &str = "isthmus.dev/ingress";

/// The Gateways that one ingress serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewaySelector {
    /// One Gateway of the Gateway API, by namespace and name. Its class must be `isthmus`.
    Gateway(Namespace, Arc<str>),
    /// The Istio Gateways of all namespaces whose selector matches `labels`. Their Secrets are in `namespace`.
    Istio { namespace: Namespace, labels: Labels },
}

impl GatewaySelector {
    /// The namespace that the ingress runs in.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        match self {
            Self::Gateway(namespace, _) | Self::Istio { namespace, .. } => namespace,
        }
    }

    /// The labels that an ingress adds to its registration, so that the registry knows what it serves.
    #[must_use]
    pub fn registration_labels(&self) -> Vec<(&'static str, &str)> {
        match self {
            Self::Gateway(_, name) => vec![(INGRESS_LABEL, "gateway-api"), (GATEWAY_NAME_LABEL, &**name)],
            Self::Istio { .. } => vec![(INGRESS_LABEL, "istio")],
        }
    }

    /// What a registered workload serves, or `None` if it is not an ingress.
    #[must_use]
    pub fn from_registration(namespace: &Namespace, labels: &Labels) -> Option<Self> {
        match labels.get(INGRESS_LABEL)? {
            "gateway-api" => Some(Self::Gateway(namespace.clone(), labels.get(GATEWAY_NAME_LABEL)?.into())),
            "istio" => Some(Self::Istio {
                namespace: namespace.clone(),
                labels: labels.iter().filter(|(key, _)| *key != INGRESS_LABEL).collect(),
            }),
            _ => None,
        }
    }

    /// The name under which traffic statistics list the responses that the ingress gives without a backend. They count
    /// against no real service, or any stranger could use up its error budget.
    #[must_use]
    pub fn local_reply_service(&self) -> ServiceName {
        let build = |name: &str| ServiceName::new(&format!("{name}-{GATEWAY_CLASS}"), self.namespace().clone());
        let named = match self {
            Self::Gateway(_, name) => build(name).ok(),
            Self::Istio { .. } => None,
        };
        named.unwrap_or_else(|| build("ingress").expect("a valid service name"))
    }

    /// Whether `service` has the form of a [`Self::local_reply_service`].
    #[must_use]
    pub fn is_local_reply_service(service: &ServiceName) -> bool {
        service
            .name()
            .rsplit_once('-')
            .is_some_and(|(_, last)| last == GATEWAY_CLASS)
    }

    pub(super) fn client(&self) -> ClientAttributes {
        let labels = match self {
            Self::Gateway(..) => Labels::default(),
            Self::Istio { labels, .. } => labels.clone(),
        };
        let namespace = Some(self.namespace().clone());
        ClientAttributes { namespace, labels }
    }
}

impl fmt::Display for GatewaySelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gateway(namespace, name) => write!(f, "Gateway {namespace}/{name}"),
            Self::Istio { labels, .. } => {
                let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
                write!(f, "Istio Gateways for {}", labels.join(","))
            }
        }
    }
}

/// Returns this region's Gateways of the class `isthmus`.
#[must_use]
pub fn list_gateways(view: &View) -> Vec<NamespacedName> {
    let gateways = view.local_objects_of("Gateway");
    let ours = gateways.filter(|parsed| matches!(&parsed.rule, Spec::Gateway(spec) if *spec.class == *GATEWAY_CLASS));
    ours.map(|parsed| NamespacedName::of(&parsed.object.id)).collect()
}

/// An object that has listeners.
pub(super) type ParentKey = (GatewayParentKind, NamespacedName);

/// A listener as routes see it. They attach to it even if it is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AttachPoint {
    pub(super) section: Box<str>,
    pub(super) port: u16,
    pub(super) protocol: Option<ListenerProtocol>,
    pub(super) hostname: Arc<str>,
    pub(super) namespaces: NamespaceFilter,
    pub(super) kinds: Vec<&'static str>,
    pub(super) table: usize,
}

/// What the status of a Gateway API listener is made from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenerReport {
    pub(super) name: Box<str>,
    pub(super) table: usize,
    pub(super) kinds: Vec<&'static str>,
    pub(super) needs_certificate: bool,
    /// The Secrets that it may read.
    pub(super) secrets: Vec<NamespacedName>,
    /// The Secrets that may have the CAs of its clients. They need not exist.
    pub(super) ca_secrets: Vec<NamespacedName>,
    pub(super) conflict: Option<Problem>,
    pub(super) rejected: Option<Problem>,
    pub(super) unresolved: Option<Problem>,
}

/// Everything about an ingress that does not depend on routes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Frontend {
    pub(super) gateways: Vec<NamespacedName>,
    pub(super) ports: BTreeMap<u16, EdgePort>,
    pub(super) parents: BTreeMap<ParentKey, Vec<AttachPoint>>,
    pub(super) table_count: usize,
    pub(super) reports: Vec<(ParentKey, Vec<ListenerReport>)>,
    /// The ListenerSets that the Gateway does not allow.
    pub(super) refused_sets: Vec<NamespacedName>,
    pub(super) backend_certificate: Option<Result<CertificateRef, Problem>>,
    pub(super) has_insecure_fallback: bool,
}

impl Frontend {
    pub(super) fn resolve(view: &View, selector: &GatewaySelector) -> Self {
        let mut frontend = Self::default();
        match selector {
            GatewaySelector::Gateway(namespace, name) => frontend.add_gateway(view, namespace, name),
            GatewaySelector::Istio { namespace, labels } => frontend.add_istio_gateways(view, namespace, labels),
        }
        frontend
    }

    fn add_table(&mut self) -> usize {
        self.table_count += 1;
        self.table_count - 1
    }

    fn serve(&mut self, listener: EdgeListener) {
        let port = self.ports.entry(listener.port);
        let port = port.or_insert_with(|| EdgePort::new(listener.port, listener.protocol.into()));
        port.add(listener);
    }
}
