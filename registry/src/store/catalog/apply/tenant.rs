//! Commands for tenants owned by this region. Deterministic, no I/O.

use mesh::model::{Namespace, ResourceKey, Tenant, TenantId};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error, not_found_error, not_owner_error};
use crate::store::catalog::{CommandReply, REMOVALS_LEVEL};

impl BatchTransaction<'_> {
    pub(super) fn put_local_tenant(&mut self, tenant: &Tenant) -> CommandResult {
        let (own, id) = (self.own_region()?, &tenant.id);
        let owner = self.state.tenant_home(id).unwrap_or(&tenant.region);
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
        if self.state.tenant_home(id).is_some_and(|home| *home != own) {
            return Err(not_owner_error(format!("tenant {id}"), &tenant.region));
        }
        self.remove_tenant(id);
        Ok(CommandReply::Done)
    }

    /// Requests a snapshot from each peer whose tenant was rejected because another region had this name.
    pub(super) fn request_rejected_tenant(&mut self, id: &TenantId) {
        if self.state.level() < REMOVALS_LEVEL {
            return;
        }

        let key = ResourceKey::Tenant(id.clone()).to_string();
        for peer in collect_matching_keys(&self.state.refused, |it| it.entries.contains_key(&key)) {
            // Fails only for a region that is not a peer.
            let _ = self.repair_peer(&peer);
        }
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
