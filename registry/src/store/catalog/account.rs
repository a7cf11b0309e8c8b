//! Service account permissions. Workloads may serve the service named after their account, plus any that an operator
//! has granted. Deterministic, no I/O.

use std::{collections::BTreeSet, fmt, str::FromStr};

use mesh::model::{IdError, Namespace, ServiceAccount, ServiceName, WorkloadId};
use serde::{Deserialize, Serialize};

use super::WorkloadLease;

/// The default workload weight, and the maximum unless more was granted.
pub const WEIGHT_MAX_DEFAULT: u32 = 100;

/// A service account and its namespace, written `<namespace>/<service account>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkloadAccount {
    pub namespace: Namespace,
    pub name: ServiceAccount,
}

impl WorkloadAccount {
    #[must_use]
    pub fn from_lease(lease: &WorkloadLease) -> Self {
        Self {
            namespace: lease.namespace.clone(),
            name: lease.service_account.clone(),
        }
    }

    /// The service named after this account. The account's workloads may serve it without a grant.
    #[must_use]
    pub fn own_service(&self) -> ServiceName {
        ServiceName::new(self.name.to_label().as_str(), self.namespace.clone()).expect("a label is a service name")
    }
}

impl fmt::Display for WorkloadAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl FromStr for WorkloadAccount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('/');
        let (namespace, name) = parts.ok_or("is not NAMESPACE/SERVICE-ACCOUNT; write for example shop/pay")?;
        let error = |error: IdError| error.to_string();
        Ok(Self {
            namespace: Namespace::parse(namespace).map_err(error)?,
            name: ServiceAccount::parse(name).map_err(error)?,
        })
    }
}

/// The permissions that an operator has granted to an account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountGrant {
    /// Services that the account's workloads may serve, besides the one named after the account.
    pub services: BTreeSet<ServiceName>,
    /// Maximum workload weight.
    pub weight_max: u32,
    /// Workloads that attached before certificates carried a workload name, and may reattach with an unnamed one. Can
    /// be dropped at a future feature level, once no such proxies remain.
    pub unnamed: BTreeSet<WorkloadId>,
}

impl Default for AccountGrant {
    fn default() -> Self {
        Self {
            services: BTreeSet::new(),
            weight_max: WEIGHT_MAX_DEFAULT,
            unnamed: BTreeSet::new(),
        }
    }
}

impl AccountGrant {
    /// The services in `lease` that this grant does not cover.
    pub fn uncovered_services<'a>(&'a self, lease: &'a WorkloadLease) -> impl Iterator<Item = &'a ServiceName> {
        let own = WorkloadAccount::from_lease(lease).own_service();
        let names = lease.services.iter().map(|service| &service.name);
        names.filter(move |name| **name != own && !self.services.contains(name))
    }
}
