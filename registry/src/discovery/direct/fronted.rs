//! Decides for which endpoints without a proxy a shared proxy may get a certificate. Deterministic, no I/O.

use std::net::IpAddr;

use mesh::model::{ClusterId, ExportAudience, Namespace, ServiceName};

use crate::store::catalog::CatalogState;

/// An endpoint that is not a pod, as a shared proxy names it: `SERVICE@ADDRESS@VERSION`. No pod can have such a name.
pub(crate) struct FrontedAddress<'a> {
    pub(crate) service: ServiceName,
    pub(crate) address: IpAddr,
    /// Changes with the endpoint's ports and labels, and takes the place of a pod's UID.
    pub(crate) version: &'a str,
}

impl<'a> FrontedAddress<'a> {
    pub(crate) fn parse(namespace: &Namespace, name: &'a str) -> Option<Self> {
        let (service, rest) = name.split_once('@')?;
        let (address, version) = rest.split_once('@')?;
        Some(Self {
            service: ServiceName::new(service, namespace.clone()).ok()?,
            address: address.parse().ok()?,
            version,
        })
    }

    /// Fails unless the service is exported and has this endpoint in `cluster`.
    pub(crate) fn check(&self, state: &CatalogState, cluster: &ClusterId) -> Result<(), &'static str> {
        let mut endpoints = state.endpoints(&self.service);
        if !endpoints.any(|it| it.is_direct() && it.address == self.address && it.cluster == *cluster) {
            return Err("the service has no such endpoint without a proxy in this cluster");
        }
        if state.export_audience(&self.service) == ExportAudience::Nobody {
            return Err("the service is not exported");
        }
        Ok(())
    }
}
