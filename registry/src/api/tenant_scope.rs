//! What a tenant's operator may name in a request, and what it may see in a response. Deterministic, no I/O.

mod drills;
mod objects;
mod replies;
#[cfg(test)]
mod tests;
mod text;

use std::{
    collections::BTreeSet,
    fmt::Display,
    sync::{Arc, OnceLock},
};

use mesh::{
    identity::TenantOperator,
    model::{Namespace, ServiceName, TenantId, WorkloadId},
    route::matcher::parse_host_name,
    rules::access::is_root_namespace,
};

use crate::{
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
    store::catalog::CatalogState,
};

/// The namespaces that a tenant's operator has in one catalog state. Built anew for each call.
pub(crate) struct TenantScope {
    pub(crate) tenant: TenantId,
    /// Never empty, and without the root namespaces.
    namespaces: BTreeSet<String>,
    state: Arc<CatalogState>,
    /// All namespaces in use. Computing them scans the catalog.
    known_namespaces: OnceLock<BTreeSet<String>>,
}

impl TenantScope {
    /// Fails if the tenant is gone, or if the operator has none of its namespaces.
    pub(crate) fn new(state: Arc<CatalogState>, operator: &TenantOperator) -> ApiResult<Self> {
        let (id, limit) = (&operator.tenant, operator.namespace_limit.as_ref());
        let refuse = |problem: &str| RegistryApiError::OutsideTenant(format!("tenant {id} {problem}"));
        let Some(tenant) = state.tenant(id) else {
            return Err(refuse(
                "was removed, so these credentials grant nothing; ask an administrator",
            ));
        };
        if limit.is_none() && state.region() != Some(&tenant.region) {
            return Err(refuse(
                "now belongs to another region; ask an administrator for new credentials",
            ));
        }
        let is_granted = |it: &&Namespace| !is_root_namespace(it) && limit.is_none_or(|limit| limit.contains(*it));
        let granted = tenant.namespaces.iter().filter(is_granted);
        let namespaces: BTreeSet<String> = granted.map(ToString::to_string).collect();
        if namespaces.is_empty() {
            return Err(refuse(
                "has no namespace for this operator; an administrator sets them with isthmus tenants set",
            ));
        }
        Ok(Self {
            tenant: id.clone(),
            namespaces,
            state,
            known_namespaces: OnceLock::new(),
        })
    }

    pub(crate) fn list_namespaces(&self) -> Vec<String> {
        self.namespaces.iter().cloned().collect()
    }

    pub(crate) fn owns_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    /// `service` is `<name>.<namespace>`.
    pub(crate) fn owns_service(&self, service: &str) -> bool {
        ServiceName::parse(service).is_ok_and(|name| self.owns_namespace(name.namespace().as_str()))
    }

    /// `None` if no such workload is registered.
    fn owns_workload(&self, id: &str) -> Option<bool> {
        let workload = self.state.workload(&WorkloadId::parse(id).ok()?)?;
        Some(self.owns_namespace(workload.lease.namespace.as_str()))
    }

    pub(crate) fn refuse(&self, problem: impl Display) -> RegistryApiError {
        let (tenant, namespaces) = (&self.tenant, self.list_namespaces().join(", "));
        RegistryApiError::OutsideTenant(format!(
            "{problem}; these credentials are limited to tenant {tenant} (namespaces: {namespaces})"
        ))
    }

    /// The error is the same whether or not the thing exists.
    fn require(&self, is_owned: bool, what: &str, name: &str) -> ApiResult<()> {
        match is_owned {
            true => Ok(()),
            false => Err(self.refuse(format!("{what} {name:?} is not in your tenant"))),
        }
    }

    /// Accepts an empty filter, for which the response must be filtered instead.
    pub(crate) fn check_namespace_filter(&self, namespace: &str) -> ApiResult<()> {
        self.require(
            namespace.is_empty() || self.owns_namespace(namespace),
            "namespace",
            namespace,
        )
    }

    pub(crate) fn check_service(&self, service: &str) -> ApiResult<()> {
        check_parsed_field("service", ServiceName::parse(service))?;
        self.require(self.owns_service(service), "service", service)
    }

    /// Accepts an empty filter, for which the response must be filtered instead.
    pub(crate) fn check_service_filter(&self, service: &str) -> ApiResult<()> {
        match service {
            "" => Ok(()),
            service => self.check_service(service),
        }
    }

    /// Resolves the ID of a registered workload or of one of its endpoints. All its services must be the tenant's.
    pub(crate) fn resolve_workload(&self, id: &str) -> ApiResult<String> {
        let mut leases = self.state.workloads().map(|(_, record)| &record.lease);
        let found = leases.find(|lease| {
            let is_named = lease.id.as_str() == id || lease.services.iter().any(|it| it.endpoint.as_str() == id);
            is_named
                && self.owns_namespace(lease.namespace.as_str())
                && lease
                    .services
                    .iter()
                    .all(|it| self.owns_namespace(it.name.namespace().as_str()))
        });
        let refusal = || self.refuse(format!("workload {id:?} is not registered in your tenant"));
        found.map(|lease| lease.id.to_string()).ok_or_else(refusal)
    }

    /// Checks the source and the destination of `isthmus why`.
    pub(crate) fn check_route_query(&self, source: &str, destination: &str) -> ApiResult<()> {
        self.require(self.owns_workload(source).unwrap_or(true), "workload", source)?;
        let host = destination.split_once(':').map_or(destination, |(host, _)| host);
        let default = Namespace::parse("default").expect("a label");
        match parse_host_name(host, &default) {
            Ok(name) if !destination.contains("://") => self.check_service(&name.service.to_string()),
            _ => Err(self.refuse("the destination must be one of your services, as NAME.NAMESPACE")),
        }
    }

    /// Removes a suggestion that names another tenant's service.
    pub(crate) fn filter_error(&self, error: RegistryApiError) -> RegistryApiError {
        match error {
            RegistryApiError::Mistyped { what, id, nearest } if self.mentions_others(&nearest) => {
                let hint = "check the name";
                RegistryApiError::NotFound { what, id, hint }
            }
            error => error,
        }
    }
}
