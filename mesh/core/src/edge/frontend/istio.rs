//! The servers of Istio Gateways. The oldest Gateway decides a port's protocol and a host's TLS settings.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use super::{AttachPoint, Frontend};
use crate::{
    edge::listener::{ClientValidation, EdgeListener, PortProtocol},
    model::{Labels, Namespace},
    rules::{
        ParsedObject, Spec,
        access::is_root_namespace,
        gateway::{
            ANY_HOST, CaCertificates, CertificateRef, GatewayParentKind, ISTIO_GATEWAY_KIND, IstioServer,
            NamespacedName,
        },
    },
    view::View,
};

impl IstioServer {
    /// Whether this server of a Gateway in `owner` names files that it may not use at an ingress in `ingress`. They belong
    /// to the operator, and include the key of the ingress's mesh identity.
    #[must_use]
    pub fn names_foreign_files(&self, owner: &Namespace, ingress: &Namespace) -> bool {
        (self.files.is_some() || self.ca_file.is_some()) && owner != ingress && !is_root_namespace(owner)
    }
}

impl Frontend {
    pub(super) fn add_istio_gateways(&mut self, view: &View, namespace: &Namespace, labels: &Labels) {
        // Without TLS, all servers of a port share their routes.
        let mut plaintext_tables = BTreeMap::new();
        let mut closed = Vec::new();
        for parsed in ParsedObject::oldest_first(view.local_objects_of(ISTIO_GATEWAY_KIND)) {
            let (id, spec) = match &parsed.rule {
                Spec::IstioGateway(spec) if labels.has_all(&spec.selector) => (&parsed.object.id, spec),
                _ => continue,
            };
            let mut points = Vec::new();
            for (at, server) in spec.servers.iter().enumerate() {
                let name: Arc<str> = format!("{id}, server {}", at + 1).into();
                if server.is_closed || server.names_foreign_files(id.namespace(), namespace) {
                    closed.push((name, server));
                    continue;
                }
                let protocol = PortProtocol::from(server.protocol);
                if self.ports.get(&server.port).is_some_and(|it| it.protocol != protocol) {
                    continue;
                }
                let table = match protocol {
                    PortProtocol::Tls => self.add_table(),
                    _ => *plaintext_tables.entry(server.port).or_insert_with(|| self.add_table()),
                };
                points.extend(self.add_server(server, &name, namespace, table));
            }
            self.gateways.push(NamespacedName::of(id));
            self.parents
                .insert((GatewayParentKind::IstioGateway, NamespacedName::of(id)), points);
        }
        for (name, server) in closed {
            self.close_hosts(server, &name);
        }
    }

    /// Gives the hosts listeners without certificates and routes. Otherwise a wildcard server of the port would serve them
    /// without asking for client certificates.
    fn close_hosts(&mut self, server: &IstioServer, name: &Arc<str>) {
        if self.ports.get(&server.port).map(|port| port.protocol) != Some(PortProtocol::Tls) {
            return;
        }
        let table = self.add_table();
        for (_, hostname) in &server.hosts {
            self.serve(EdgeListener {
                name: Arc::clone(name),
                port: server.port,
                protocol: server.protocol,
                hostname: Arc::clone(hostname),
                certificates: Vec::new(),
                client_validation: None,
                requires_tls13: false,
                uses_mesh_identity: false,
                redirects_to_https: false,
                translates_grpc_web: false,
                table,
            });
        }
    }

    fn add_server(&mut self, server: &IstioServer, name: &Arc<str>, own: &Namespace, table: usize) -> Vec<AttachPoint> {
        let secret = |name: &str| NamespacedName::new(own.clone(), name);
        let secrets = server.credential_names.iter().map(|name| secret(name));
        let certificates: Vec<_> = secrets
            .map(CertificateRef::Secret)
            .chain(server.files.clone())
            .collect();
        let client_validation = server.client_certificates.map(|mode| {
            let names = server.credential_names.iter();
            let secrets = names.flat_map(|name| [secret(name), secret(&format!("{name}-cacert"))]);
            let file = server.ca_file.clone().map(CaCertificates::File);
            Arc::new(ClientValidation {
                mode,
                authorities: match server.ca_secret.as_deref() {
                    Some(name) => vec![CaCertificates::Secret(secret(name))],
                    None => secrets.map(CaCertificates::Secret).chain(file).collect(),
                },
                subject_alt_names: server.subject_alt_names.clone(),
            })
        });
        let mut points = Vec::new();
        for (namespaces, hostname) in &server.hosts {
            self.serve(EdgeListener {
                name: Arc::clone(name),
                port: server.port,
                protocol: server.protocol,
                hostname: match PortProtocol::from(server.protocol) {
                    PortProtocol::Tcp => ANY_HOST.into(),
                    PortProtocol::Http | PortProtocol::Tls => Arc::clone(hostname),
                },
                certificates: certificates.clone(),
                client_validation: client_validation.clone(),
                requires_tls13: server.requires_tls13,
                uses_mesh_identity: server.uses_mesh_identity,
                redirects_to_https: server.redirects_to_https,
                translates_grpc_web: server.translates_grpc_web,
                table,
            });
            points.push(AttachPoint {
                section: Box::default(),
                port: server.port,
                protocol: Some(server.protocol),
                hostname: Arc::clone(hostname),
                namespaces: namespaces.clone(),
                kinds: vec!["VirtualService"],
                table,
            });
        }
        points
    }
}
