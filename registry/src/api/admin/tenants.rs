//! Admin calls for tenants: their namespaces and quotas.

use std::{collections::BTreeMap, sync::Arc};

use mesh::{
    identity::system,
    model::{Tenant, TenantId, WireError},
};
use proto::admin::v1 as pb;

use super::AdminHandler;
use crate::{error::check_parsed_field, node::context::ApiResult, store::catalog::CatalogCommand};

impl AdminHandler {
    #[expect(deprecated, reason = "scripts written for release 0.1.0 read these fields")]
    pub(crate) async fn list_tenants(&self, options: pb::ReadOptions) -> ApiResult<pb::TenantList> {
        let reading = self.read_catalog(Some(options)).await?;
        let state = &reading.state;
        let mut proxies: BTreeMap<&TenantId, u32> = BTreeMap::new();
        for (_, hold) in state.workloads() {
            if let Some(tenant) = state.tenant_of(&hold.lease.namespace) {
                *proxies.entry(&tenant.id).or_default() += 1;
            }
        }
        let layout = self.tenant_row_layout();
        let row = |tenant: &Arc<Tenant>| {
            let grant = self.context.replica.quota_coordinator().tenant_grant(&tenant.id);
            let (cap, uses) = grant.map_or_else(Default::default, |grant| (grant.cap, grant.uses));
            let uses = uses.into_iter().map(|(region, used, refused)| pb::TenantUse {
                region: region.to_string(),
                used,
                refused,
            });
            let (proxies, cap) = (proxies.get(&tenant.id).copied().unwrap_or(0), cap.unwrap_or(0.0));
            pb::TenantRow {
                tenant: Some((**tenant).clone().into()),
                proxies,
                cap,
                uses: uses.collect(),
                proxies_here: proxies,
                proxies_everywhere: proxies,
                share_rate: cap,
                layout,
                ..pb::TenantRow::default()
            }
        };
        Ok(pb::TenantList {
            tenants: state.tenants().map(row).collect(),
            position: Some(reading.position),
        })
    }

    /// Picks the response layout. Clients of 0.1.0 and 0.2.0 send identical requests but reject each other's layout.
    /// The only hint is the certificate: 0.1.0 had only the default operator.
    fn tenant_row_layout(&self) -> pb::TenantRowLayout {
        let default_operator = system::operator_id(&self.context.trust_domain);
        match default_operator.workload() {
            Some((_, account)) if account.as_str() != &*self.operator => pb::TenantRowLayout::CurrentAndRelease02,
            _ => pb::TenantRowLayout::Current,
        }
    }

    pub(crate) async fn put_tenant(&self, request: pb::PutTenantRequest) -> ApiResult<pb::Committed> {
        let mut tenant = request.tenant.ok_or_else(|| WireError::new("tenant", "is missing"))?;
        if tenant.region.is_empty() {
            // Default to this region as the tenant's home.
            tenant.region = self.context.config.region.to_string();
        }
        self.commit(CatalogCommand::PutTenant(tenant.try_into()?)).await
    }

    pub(crate) async fn remove_tenant(&self, request: pb::RemoveTenantRequest) -> ApiResult<pb::Committed> {
        let id: TenantId = check_parsed_field("id", request.id.parse())?;
        self.commit(CatalogCommand::RemoveTenant(id)).await
    }
}
