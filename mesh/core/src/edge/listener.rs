//! The ports and listeners that an ingress serves. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use super::hostname::{matching_keys, normalize_host, table_key};
use crate::rules::gateway::{CaCertificates, CertificateRef, ClientCertificateMode, ListenerProtocol};

/// What clients send first on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PortProtocol {
    /// Plaintext HTTP.
    Http,
    /// A TLS ClientHello, whose SNI selects an HTTPS or TLS listener.
    Tls,
    Tcp,
}

impl From<ListenerProtocol> for PortProtocol {
    fn from(protocol: ListenerProtocol) -> Self {
        match protocol {
            ListenerProtocol::Http => Self::Http,
            ListenerProtocol::Https | ListenerProtocol::TlsTerminate | ListenerProtocol::TlsPassthrough => Self::Tls,
            ListenerProtocol::Tcp => Self::Tcp,
        }
    }
}

/// How a listener verifies client certificates.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClientValidation {
    pub mode: ClientCertificateMode,
    /// Empty only for mesh identities. A Secret or file may be absent; if none is loaded, no certificate is valid.
    pub authorities: Vec<CaCertificates>,
    /// If not empty, the certificate must have one of these DNS names or URIs.
    pub subject_alt_names: Vec<Box<str>>,
}

/// A valid listener, for one host name on one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeListener {
    /// Such as `Gateway shop/public, listener https`. Stable across updates. The hosts of one Istio server share it.
    pub name: Arc<str>,
    pub port: u16,
    pub protocol: ListenerProtocol,
    /// A name, `*.example.com` or `*`.
    pub hostname: Arc<str>,
    /// A listener that terminates TLS without any refuses every handshake.
    pub certificates: Vec<CertificateRef>,
    /// The Gateway API sets this for a whole port, and Istio for each server.
    pub client_validation: Option<Arc<ClientValidation>>,
    pub requires_tls13: bool,
    /// Whether both sides present their mesh identities, so that it needs no certificates or CAs.
    #[doc(hidden)]
    pub uses_mesh_identity: bool,
    /// Whether gRPC-Web becomes gRPC for every backend.
    pub translates_grpc_web: bool,
    pub(super) redirects_to_https: bool,
    /// The index of its table of routes.
    pub(super) table: usize,
}

impl EdgeListener {
    /// Whether this serves a connection whose SNI selected `chosen`, or a plaintext one. A connection that was accepted
    /// under other rules for client certificates must be made again.
    pub(super) fn accepts_requests_of(&self, chosen: Option<&Self>) -> bool {
        chosen.map_or(self.protocol == ListenerProtocol::Http, |chosen| {
            (&chosen.name, chosen.protocol, &chosen.client_validation)
                == (&self.name, self.protocol, &self.client_validation)
        })
    }
}

/// A port with at least one valid listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgePort {
    pub number: u16,
    pub protocol: PortProtocol,
    by_host: BTreeMap<Arc<str>, Arc<EdgeListener>>,
}

impl EdgePort {
    pub(super) fn new(number: u16, protocol: PortProtocol) -> Self {
        Self {
            number,
            protocol,
            by_host: BTreeMap::new(),
        }
    }

    /// Adds a listener, unless an earlier one has its host name.
    pub(super) fn add(&mut self, listener: EdgeListener) {
        let entry = self.by_host.entry(table_key(&listener.hostname));
        entry.or_insert_with(|| Arc::new(listener));
    }

    pub fn listeners(&self) -> impl Iterator<Item = &Arc<EdgeListener>> {
        self.by_host.values()
    }

    /// Returns the most specific listener for an SNI. Without one, as on a TCP port, only a listener for all hosts fits.
    #[must_use]
    pub fn listener_for(&self, server_name: Option<&str>) -> Option<&Arc<EdgeListener>> {
        self.find_listener(&normalize_host(server_name.unwrap_or_default()))
    }

    /// The tables of the listeners that have a host in common with another one. Some occur more than once.
    pub(super) fn list_overlapping_tables(&self) -> Vec<usize> {
        let mut tables = Vec::new();
        for narrow in self.listeners() {
            let matching = matching_keys(&narrow.hostname).filter_map(|key| self.by_host.get(key));
            let wider = matching.filter(|wide| wide.table != narrow.table);
            tables.extend(wider.flat_map(|wide| [narrow.table, wide.table]));
        }
        tables
    }

    pub(super) fn find_listener(&self, host: &str) -> Option<&Arc<EdgeListener>> {
        matching_keys(host).find_map(|key| self.by_host.get(key))
    }
}
