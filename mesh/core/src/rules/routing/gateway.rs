//! The parsed Gateways of both APIs, and the objects that refer to them. `edge` resolves the references.
//! Deterministic, no I/O.

use std::{fmt, sync::Arc};

use http::HeaderName;

use crate::{
    model::{Labels, Namespace, ObjectId, ServiceName},
    rules::RouteDestination,
};

/// The `gatewayClassName` of the Gateways that Isthmus serves.
pub const GATEWAY_CLASS: &str = "isthmus";
/// The kind under which Istio's Gateway is stored, since a Gateway of the Gateway API may have the same name.
pub const ISTIO_GATEWAY_KIND: &str = "IstioGateway";
/// The label that Kubernetes gives every namespace.
pub(crate) const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// The host name that matches every host.
pub const ANY_HOST: &str = "*";

/// The namespace and name of an object. Formats as `shop/public`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespacedName {
    pub namespace: Namespace,
    pub name: Arc<str>,
}

impl NamespacedName {
    #[must_use]
    pub fn new(namespace: Namespace, name: &str) -> Self {
        let name = name.into();
        Self { namespace, name }
    }

    #[must_use]
    pub fn of(id: &ObjectId) -> Self {
        Self::new(id.namespace().clone(), id.name())
    }
}

impl fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A reference to an object of any kind, which may not be a supported one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectReference {
    pub group: Box<str>,
    pub kind: Box<str>,
    pub target: NamespacedName,
}

impl ObjectReference {
    /// Whether this refers to `kind` in the core API group.
    #[must_use]
    pub fn is_core(&self, kind: &str) -> bool {
        self.group.is_empty() && *self.kind == *kind
    }
}

/// Where a certificate chain and its private key are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateRef {
    /// A Secret with `tls.crt` and `tls.key`, or Istio's `cert` and `key`.
    Secret(NamespacedName),
    /// Two PEM files.
    Files { certificate: Arc<str>, key: Arc<str> },
}

/// Where CA certificates are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CaCertificates {
    /// The PEM text of a ConfigMap's `ca.crt`.
    Pem(Arc<str>),
    /// A Secret with `ca.crt` or `cacert`.
    Secret(NamespacedName),
    /// A PEM file.
    File(Arc<str>),
}

/// What happens to a client without a valid certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClientCertificateMode {
    /// The handshake fails.
    Required,
    /// A client may send no certificate, but an invalid one fails the handshake.
    Optional,
    /// A missing or invalid certificate is accepted, and the client counts as unverified.
    InsecureFallback,
}

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ListenerProtocol {
    Http,
    Https,
    /// TLS is terminated, and the plaintext is forwarded as TCP.
    TlsTerminate,
    /// TLS is forwarded unchanged, by SNI.
    TlsPassthrough,
    Tcp,
}

impl ListenerProtocol {
    /// Whether the listener routes requests, as opposed to connections.
    #[must_use]
    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    /// Whether the listener needs a certificate.
    #[must_use]
    pub fn terminates_tls(self) -> bool {
        matches!(self, Self::Https | Self::TlsTerminate)
    }

    /// Returns the kinds of Gateway API routes that the listener can serve.
    #[must_use]
    pub fn route_kinds(self) -> &'static [&'static str] {
        match self {
            Self::Http | Self::Https => &["HTTPRoute", "GRPCRoute"],
            Self::TlsTerminate | Self::TlsPassthrough => &["TLSRoute"],
            Self::Tcp => &["TCPRoute"],
        }
    }
}

/// The namespaces whose routes or ListenerSets may attach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamespaceFilter {
    None,
    Only(Namespace),
    All,
    /// Those whose labels meet all requirements.
    Selector(Vec<LabelRequirement>),
}

impl NamespaceFilter {
    /// The only namespaces that a selector can match, whatever their labels are. `None` if it lists no names.
    #[must_use]
    pub fn selected_names(&self) -> Option<&[Box<str>]> {
        let Self::Selector(terms) = self else { return None };
        let mut by_name = terms
            .iter()
            .filter(|it| *it.key == *NAMESPACE_NAME_LABEL && !it.is_negated);
        by_name.find_map(|it| it.values.as_deref())
    }
}

/// One term of a Kubernetes label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelRequirement {
    pub key: Box<str>,
    /// `None` accepts any value.
    pub values: Option<Vec<Box<str>>>,
    pub is_negated: bool,
}

impl LabelRequirement {
    /// Whether the requirement holds, given the label's value.
    #[must_use]
    pub fn matches(&self, value: Option<&str>) -> bool {
        let is_listed = |value: &str| {
            self.values
                .as_ref()
                .is_none_or(|all| all.iter().any(|it| **it == *value))
        };
        value.is_some_and(is_listed) != self.is_negated
    }
}

/// A Gateway of the Gateway API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewaySpec {
    pub class: Box<str>,
    pub listeners: Vec<ListenerSpec>,
    pub allowed_listeners: NamespaceFilter,
    /// The validation of client certificates on HTTPS ports that `validation_by_port` does not list.
    pub default_validation: Option<FrontendValidation>,
    pub validation_by_port: Vec<(u16, Option<FrontendValidation>)>,
    /// The certificate that the Gateway presents to backends with a BackendTLSPolicy.
    pub backend_certificate: Option<ObjectReference>,
}

/// A Gateway's `tls.frontend` setting for one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontendValidation {
    pub authorities: Vec<ObjectReference>,
    pub mode: ClientCertificateMode,
}

/// A listener of a Gateway or ListenerSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSpec {
    pub name: Box<str>,
    pub port: u16,
    /// `None` if the protocol is not supported.
    pub protocol: Option<ListenerProtocol>,
    /// A name, `*.example.com` or [`ANY_HOST`].
    pub hostname: Arc<str>,
    pub certificates: Vec<ObjectReference>,
    pub namespaces: NamespaceFilter,
    /// The allowed route kinds, with a `group/` prefix if that is not the Gateway API's. Empty means the protocol's.
    pub kinds: Vec<Box<str>>,
    pub(crate) terminate_mode: TerminateMode,
}

impl ListenerSpec {
    pub(crate) fn needs_certificate(&self) -> bool {
        self.terminate_mode != TerminateMode::IstioMutual && self.protocol.is_some_and(ListenerProtocol::terminates_tls)
    }
}

/// Istio's listener option `gateway.istio.io/tls-terminate-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TerminateMode {
    Simple,
    Mutual(ClientCertificateMode),
    IstioMutual,
    Unsupported,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSetSpec {
    pub gateway: NamespacedName,
    pub listeners: Vec<ListenerSpec>,
}

/// A ReferenceGrant, reduced to the kinds that can take part in a reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReferenceGrantSpec {
    /// Kinds of the Gateway API, and their namespace.
    pub from: Vec<(Box<str>, Namespace)>,
    /// Kinds of the core group, and a name unless all are granted. A ServiceImport counts as a Service.
    pub to: Vec<(Box<str>, Option<Box<str>>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendTlsPolicySpec {
    /// The services, each with the name of a port unless all ports are meant.
    pub targets: Vec<(ServiceName, Option<Box<str>>)>,
    /// Empty for the system's CA certificates.
    pub authorities: Vec<ObjectReference>,
    pub hostname: Arc<str>,
    pub subject_alt_names: Vec<SubjectAltName>,
}

/// A name that a backend's certificate may have.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SubjectAltName {
    Dns(Box<str>),
    Uri(Box<str>),
}

/// A Gateway of Istio.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IstioGatewaySpec {
    /// The labels of the ingresses that serve it.
    pub selector: Labels,
    /// The servers whose address and protocol are supported.
    pub servers: Vec<IstioServer>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IstioServer {
    /// Its TLS settings cannot be enforced. It is not served, and no wider server may serve its hosts in its place.
    pub is_closed: bool,
    pub port: u16,
    pub protocol: ListenerProtocol,
    /// Each host, and the namespaces whose VirtualServices may bind to it.
    pub hosts: Vec<(NamespaceFilter, Arc<str>)>,
    pub redirects_to_https: bool,
    pub translates_grpc_web: bool,
    /// Secrets in the namespace of the ingress.
    pub credential_names: Vec<Box<str>>,
    pub files: Option<CertificateRef>,
    pub client_certificates: Option<ClientCertificateMode>,
    pub ca_file: Option<Arc<str>>,
    /// `caCertCredentialName`, which replaces all other CAs.
    pub(crate) ca_secret: Option<Box<str>>,
    /// `ISTIO_MUTUAL`.
    pub(crate) uses_mesh_identity: bool,
    pub subject_alt_names: Vec<Box<str>>,
    pub requires_tls13: bool,
}

/// The Gateways that a route object names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayBinding {
    pub parents: Box<[GatewayParent]>,
    /// Names and wildcards, in lower case. Empty matches every host of a listener.
    pub hostnames: Box<[Arc<str>]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayParent {
    /// The position in `parentRefs` or `gateways`.
    pub index: usize,
    pub kind: GatewayParentKind,
    pub target: NamespacedName,
    /// The name of a listener.
    pub section: Option<Box<str>>,
    pub port: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GatewayParentKind {
    Gateway,
    ListenerSet,
    IstioGateway,
}

/// The `ExternalAuth` filter of an HTTPRoute rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalAuthFilter {
    pub protocol: ExternalAuthProtocol,
    pub backend: RouteDestination,
    /// The request headers to send. Empty means all for gRPC, and only the standard ones for HTTP.
    pub allowed_headers: Vec<HeaderName>,
    /// HTTP only: the prefix of the path of the check request, or empty.
    pub path_prefix: Box<str>,
    /// HTTP only: the response headers to copy into the request. Empty means all.
    pub allowed_response_headers: Vec<HeaderName>,
    /// The most bytes of the request body to send. Zero sends none.
    pub body_bytes_max: usize,
}

/// The protocol of an external authorization service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExternalAuthProtocol {
    /// `envoy.service.auth.v3.Authorization`.
    #[default]
    Grpc,
    /// The service gets a copy of the request, and allows it with status 200.
    Http,
}
