//! The listeners of a Gateway and of its ListenerSets. In a conflict the Gateway wins, and then the older ListenerSet.
//! Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{AttachPoint, Frontend, ListenerReport};
use crate::{
    edge::{
        condition::Problem,
        listener::{ClientValidation, EdgeListener, PortProtocol},
        references::{allows_namespace, resolve_authorities, resolve_secret, split_problems},
    },
    model::{Namespace, ObjectId},
    rules::{
        ParsedObject, Spec,
        gateway::{
            CaCertificates, CertificateRef, ClientCertificateMode, GATEWAY_CLASS, GatewayParentKind, GatewaySpec,
            ListenerProtocol, ListenerSpec, NamespacedName, TerminateMode,
        },
    },
    view::View,
};

/// The Gateway whose listeners are being resolved.
struct GatewayContext<'a> {
    view: &'a View,
    id: &'a ObjectId,
    spec: &'a GatewaySpec,
}

/// The protocol and the host names that listeners have taken on each port.
#[derive(Default)]
struct PortClaims(BTreeMap<u16, (PortProtocol, BTreeSet<Arc<str>>)>);

impl PortClaims {
    fn find_conflict(&self, listener: &ListenerSpec) -> Option<Problem> {
        let (protocol, hosts) = self.0.get(&listener.port)?;
        describe_conflict(listener, *protocol, hosts.contains(&listener.hostname))
    }

    /// Returns the conflict of each listener of one object, and takes the ports of the others. Listeners of one object
    /// that conflict with each other all lose.
    fn claim(&mut self, listeners: &[ListenerSpec]) -> Vec<Option<Problem>> {
        let earlier: Vec<_> = listeners.iter().map(|it| self.find_conflict(it)).collect();
        let find_own = |at: usize| {
            let listener = &listeners[at];
            let mut rivals = (0..listeners.len()).filter(|other| *other != at && earlier[*other].is_none());
            rivals.find_map(|other| {
                let other = Some(&listeners[other]).filter(|other| other.port == listener.port)?;
                describe_conflict(listener, other.protocol?.into(), other.hostname == listener.hostname)
            })
        };
        let conflicts = (0..listeners.len()).map(|at| earlier[at].clone().or_else(|| find_own(at)));
        let conflicts: Vec<_> = conflicts.collect();
        for (listener, conflict) in listeners.iter().zip(&conflicts) {
            if let (Some(protocol), None) = (listener.protocol, conflict) {
                let (_, hosts) = self
                    .0
                    .entry(listener.port)
                    .or_insert((protocol.into(), BTreeSet::new()));
                hosts.insert(Arc::clone(&listener.hostname));
            }
        }
        conflicts
    }
}

fn describe_conflict(listener: &ListenerSpec, other: PortProtocol, has_same_host: bool) -> Option<Problem> {
    let ListenerSpec { port, hostname, .. } = listener;
    if PortProtocol::from(listener.protocol?) != other {
        let message = format!("another listener uses port {port} for another protocol");
        return Some(Problem::new("ProtocolConflict", message));
    }
    has_same_host.then(|| {
        Problem::new(
            "HostnameConflict",
            format!("another listener has {hostname} on port {port}"),
        )
    })
}

impl Frontend {
    pub(super) fn add_gateway(&mut self, view: &View, namespace: &Namespace, name: &str) {
        let Some(parsed) = view.local_object("Gateway", namespace, name) else {
            return;
        };
        let (id, spec) = match &parsed.rule {
            Spec::Gateway(spec) if *spec.class == *GATEWAY_CLASS => (&parsed.object.id, &**spec),
            _ => return,
        };
        let (gateway, own) = (GatewayContext { view, id, spec }, NamespacedName::of(id));
        let mut claims = PortClaims::default();
        self.add_listeners(&gateway, id, &spec.listeners, &mut claims);
        for parsed in ParsedObject::oldest_first(view.local_objects_of("ListenerSet")) {
            let (id, set) = match &parsed.rule {
                Spec::ListenerSet(set) if set.gateway == own => (&parsed.object.id, set),
                _ => continue,
            };
            if allows_namespace(view, &spec.allowed_listeners, id.namespace()) {
                self.add_listeners(&gateway, id, &set.listeners, &mut claims);
            } else {
                let name = NamespacedName::of(id);
                self.parents
                    .insert((GatewayParentKind::ListenerSet, name.clone()), Vec::new());
                self.refused_sets.push(name);
            }
        }
        let secret = spec.backend_certificate.as_ref();
        let secret = secret.map(|it| resolve_secret(view, id, it, "InvalidClientCertificateRef"));
        self.backend_certificate = secret.map(|secret| secret.map(CertificateRef::Secret));
        let by_port = spec.validation_by_port.iter().flat_map(|(_, validation)| validation);
        let mut validations = by_port.chain(&spec.default_validation);
        self.has_insecure_fallback = validations.any(|it| it.mode == ClientCertificateMode::InsecureFallback);
        self.gateways.push(own);
    }

    fn add_listeners(
        &mut self,
        gateway: &GatewayContext<'_>,
        owner: &ObjectId,
        listeners: &[ListenerSpec],
        claims: &mut PortClaims,
    ) {
        let (mut points, mut reports) = (Vec::new(), Vec::new());
        for (listener, conflict) in listeners.iter().zip(claims.claim(listeners)) {
            let report = self.add_listener(gateway, owner, listener, conflict);
            points.push(AttachPoint {
                section: listener.name.clone(),
                port: listener.port,
                protocol: listener.protocol,
                hostname: Arc::clone(&listener.hostname),
                namespaces: listener.namespaces.clone(),
                kinds: report.kinds.clone(),
                table: report.table,
            });
            reports.push(report);
        }
        let kind = if owner == gateway.id {
            GatewayParentKind::Gateway
        } else {
            GatewayParentKind::ListenerSet
        };
        self.parents.insert((kind, NamespacedName::of(owner)), points);
        self.reports.push(((kind, NamespacedName::of(owner)), reports));
    }

    fn add_listener(
        &mut self,
        gateway: &GatewayContext<'_>,
        owner: &ObjectId,
        listener: &ListenerSpec,
        conflict: Option<Problem>,
    ) -> ListenerReport {
        let (kinds, invalid_kind) = select_route_kinds(listener);
        let needs_certificate = listener.needs_certificate();
        let references = listener.certificates.iter().filter(|_| needs_certificate);
        let secrets = references.map(|it| resolve_secret(gateway.view, owner, it, "InvalidCertificateRef"));
        let (secrets, invalid_secret) = split_problems(secrets);
        let (validation, invalid_ca) = gateway.resolve_validation(listener);
        let rejected = find_rejection(listener, validation.as_ref(), invalid_ca.as_ref());
        let validation = gateway.apply_terminate_mode(owner, listener, validation);
        let authorities = validation.iter().flat_map(|it| &it.authorities);
        let ca_secrets = Vec::from_iter(authorities.filter_map(|it| match it {
            CaCertificates::Secret(secret) => Some(secret.clone()),
            CaCertificates::Pem(_) | CaCertificates::File(_) => None,
        }));
        let table = self.add_table();
        let is_open = rejected.is_none() && (!needs_certificate || !secrets.is_empty());
        // A closed listener keeps its host. Otherwise a wildcard listener would serve it without client certificates.
        if let (Some(protocol), None) = (listener.protocol, &conflict)
            && (is_open || listener.terminate_mode != TerminateMode::Simple)
        {
            let (secrets, validation, table) = match is_open {
                true => (secrets.clone(), validation, table),
                false => (Vec::new(), None, self.add_table()),
            };
            self.serve(EdgeListener {
                name: format!("{owner}, listener {}", listener.name).into(),
                port: listener.port,
                protocol,
                hostname: Arc::clone(&listener.hostname),
                certificates: secrets.into_iter().map(CertificateRef::Secret).collect(),
                client_validation: validation.map(Arc::new),
                requires_tls13: false,
                uses_mesh_identity: is_open && listener.terminate_mode == TerminateMode::IstioMutual,
                redirects_to_https: false,
                translates_grpc_web: false,
                table,
            });
        }
        ListenerReport {
            name: listener.name.clone(),
            table,
            kinds,
            needs_certificate,
            secrets,
            ca_secrets,
            conflict,
            rejected,
            unresolved: invalid_secret.or(invalid_ca).or(invalid_kind),
        }
    }
}

impl GatewayContext<'_> {
    /// The CAs of `tls.frontend` replace those of the listener's Secrets, and the stricter mode applies.
    fn apply_terminate_mode(
        &self,
        owner: &ObjectId,
        listener: &ListenerSpec,
        frontend: Option<ClientValidation>,
    ) -> Option<ClientValidation> {
        if listener.terminate_mode == TerminateMode::IstioMutual {
            return Some(ClientValidation {
                mode: ClientCertificateMode::Required,
                authorities: Vec::new(),
                subject_alt_names: Vec::new(),
            });
        }
        let TerminateMode::Mutual(mode) = listener.terminate_mode else {
            return frontend;
        };
        if let Some(mut validation) = frontend {
            if validation.mode != ClientCertificateMode::Required {
                validation.mode = mode;
            }
            return Some(validation);
        }
        let references = listener.certificates.iter().flat_map(|main| {
            let mut separate = main.clone();
            separate.target.name = format!("{}-cacert", main.target.name).into();
            [main.clone(), separate]
        });
        let secrets = references.filter_map(|it| resolve_secret(self.view, owner, &it, "InvalidCertificateRef").ok());
        Some(ClientValidation {
            mode,
            authorities: secrets.map(CaCertificates::Secret).collect(),
            subject_alt_names: Vec::new(),
        })
    }

    /// A problem without a validation means that no CA certificate is valid.
    fn resolve_validation(&self, listener: &ListenerSpec) -> (Option<ClientValidation>, Option<Problem>) {
        let of_port = self
            .spec
            .validation_by_port
            .iter()
            .find(|(port, _)| *port == listener.port);
        let written = of_port.map_or(&self.spec.default_validation, |(_, validation)| validation);
        let Some(written) = written
            .as_ref()
            .filter(|_| listener.protocol == Some(ListenerProtocol::Https))
        else {
            return (None, None);
        };
        let (pems, problem) = resolve_authorities(self.view, self.id, &written.authorities, "InvalidCACertificateKind");
        let validation = (!pems.is_empty()).then(|| ClientValidation {
            mode: written.mode,
            authorities: pems.into_iter().map(CaCertificates::Pem).collect(),
            subject_alt_names: Vec::new(),
        });
        (validation, problem)
    }
}

fn find_rejection(
    listener: &ListenerSpec,
    frontend: Option<&ClientValidation>,
    invalid_ca: Option<&Problem>,
) -> Option<Problem> {
    let (reason, message) = match (listener.terminate_mode, frontend, invalid_ca) {
        _ if listener.protocol.is_none() => ("UnsupportedProtocol", "use HTTP, HTTPS, TLS or TCP"),
        (TerminateMode::Unsupported, ..) => (
            "UnsupportedValue",
            "set tls-terminate-mode to MUTUAL, OPTIONAL_MUTUAL or ISTIO_MUTUAL",
        ),
        // Otherwise a ListenerSet could replace the CAs that its Gateway demands.
        (TerminateMode::IstioMutual, Some(_), _) => (
            "Invalid",
            "ISTIO_MUTUAL conflicts with tls.frontend; exempt its port in tls.frontend.perPort",
        ),
        (_, None, Some(problem)) => ("NoValidCACertificate", &*problem.message),
        _ => return None,
    };
    Some(Problem::new(reason, message))
}

fn select_route_kinds(listener: &ListenerSpec) -> (Vec<&'static str>, Option<Problem>) {
    let supported = listener.protocol.map(ListenerProtocol::route_kinds).unwrap_or_default();
    if listener.kinds.is_empty() {
        return (supported.to_vec(), None);
    }
    split_problems(listener.kinds.iter().map(|kind| {
        let found = supported.iter().copied().find(|supported| **supported == **kind);
        found.ok_or_else(|| Problem::new("InvalidRouteKinds", format!("this protocol does not support {kind}")))
    }))
}
