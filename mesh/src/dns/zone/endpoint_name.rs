//! Resolves the name of one endpoint for a client that gives it to the proxy instead of looking it up.

use hickory_proto::rr::{Name, RecordType};

use super::{DnsNameKind, DnsRecordSearch, QueryContext, classify_dns_name, endpoint_label, headless_endpoints};
use crate::model::{Endpoint, ServiceName, View};

/// The DNS name of one endpoint of a headless service.
#[derive(Debug)]
pub struct EndpointName {
    pub service: ServiceName,
    hostname: String,
    cluster: Option<String>,
}

impl EndpointName {
    /// Parses a host name, ignoring case and a trailing dot.
    #[must_use]
    pub fn parse(host: &str) -> Option<Self> {
        let lower = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let (service, hostname, cluster) = match classify_dns_name(&lower.split('.').collect::<Vec<_>>()) {
            DnsNameKind::Endpoint(service, hostname, cluster) => (service, hostname, Some(cluster)),
            DnsNameKind::AliasEndpoint(service, hostname) => (service, hostname, None),
            _ => return None,
        };
        Some(Self {
            service,
            hostname,
            cluster,
        })
    }

    /// The endpoint whose address DNS would return. The service's endpoints must be loaded.
    #[must_use]
    pub fn find_endpoint(&self, view: &View, context: QueryContext<'_>) -> Option<Endpoint> {
        let (service, entry) = view.service(&self.service).filter(|(service, _)| service.headless)?;
        let (name, kind) = (&Name::root(), RecordType::A);
        let search = DnsRecordSearch {
            view,
            context,
            name,
            kind,
        };

        let candidates = match &self.cluster {
            Some(cluster) => headless_endpoints(view, service, entry, cluster).collect(),
            None => search.primary_cluster_endpoints(service, entry),
        };
        let mut named = candidates.into_iter().filter(|it| endpoint_label(it) == self.hostname);
        named.find(|it| !search.reachable_addresses(it).is_empty()).cloned()
    }
}
