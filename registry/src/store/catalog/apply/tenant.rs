//! Commands for tenants owned by this region. Deterministic, no I/O.

use mesh::model::{Namespace, Tenant, TenantId};

use super::{BatchTransaction, CommandResult, conflict_error, not_found_error, not_owner_error};
use crate::store::catalog::CommandReply;

impl BatchTransaction<'_> {
    pub(super) fn put_local_tenant(&mut self, tenant: &Tenant) -> CommandResult {
        let (own, id) = (self.own_region()?, &tenant.id);
        let owner = self.state.tenant(id).map_or(&tenant.region, |old| &old.region);
        if *owner != own {
            return Err(not_owner_error(format!("tenant {id}"), owner));
        }
        if let Some((namespace, other)) = self.find_namespace_conflict(tenant) {
            let text = format!("namespace {namespace} belongs to tenant {other} and cannot belong to {id} too");
            return Err(conflict_error(text));
        }
        self.put_tenant(tenant.clone());
        Ok(CommandReply::Done)
    }

    pub(super) fn remove_local_tenant(&mut self, id: &TenantId) -> CommandResult {
        let own = self.own_region()?;
        let tenant = self
            .state
            .tenants
            .get(id)
            .ok_or_else(|| not_found_error("tenant", id))?;
        if tenant.region != own {
            return Err(not_owner_error(format!("tenant {id}"), &tenant.region));
        }
        self.remove_tenant(id);
        Ok(CommandReply::Done)
    }

    /// Finds a namespace of `tenant` that belongs to another tenant.
    pub(super) fn find_namespace_conflict(&self, tenant: &Tenant) -> Option<(Namespace, TenantId)> {
        let mut owners = tenant.namespaces.iter().filter_map(|namespace| {
            let owner = self.state.owners.get(namespace)?;
            Some((namespace.clone(), owner.clone()))
        });
        owners.find(|(_, owner)| *owner != tenant.id)
    }
}
