//! Issues operator certificates, which carry a person's name, role and optional tenant.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{SpiffeId, SystemRole, TenantOperator},
    model::{ServiceAccount, TenantId, Timestamp},
    runtime::clock,
};
use proto::{
    admin::v1 as pb,
    registry::v1::{IssueReply, LoginRequest},
};
use tracing::info;

use super::AdminHandler;
use crate::{
    api::{certificate, fields::invalid_field, oidc, tenant_scope::TenantScope},
    error::{RegistryApiError, check_parsed_field},
    identity::authority::{CertificateSubject, OPERATOR_LIFETIME, oidc::OidcCaller},
    node::context::ApiResult,
    operations::lookup,
    store::catalog::{
        CatalogState, TENANT_OPERATORS_LEVEL, cutoff::CredentialCutoff, shared_admin::is_shared_admin_name,
    },
};

/// Certificates are backdated by a minute, and clocks differ by up to half of that. So those of an earlier tenant with
/// the same name begin at least this long before the current one was created.
const EARLIER_TENANT_MARGIN: Duration = Duration::from_secs(30);
/// Leaving a group does not end a certificate, so it lasts only one working day.
const LOGIN_LIFETIME: Duration = Duration::from_secs(12 * 3_600);

impl AdminHandler {
    /// What the caller may do. Fails also if its certificate is from an earlier tenant with the same name.
    pub(super) fn tenant_scope(&self, state: Arc<CatalogState>, operator: &TenantOperator) -> ApiResult<TenantScope> {
        let (id, start) = (&operator.tenant, self.certificate_start.unwrap_or_default());
        if state.cutoff(CredentialCutoff::TenantCreated(id)) >= Some(start.plus(EARLIER_TENANT_MARGIN)) {
            let text = format!(
                "tenant {id} was removed and created again, so these credentials grant nothing; ask an administrator"
            );
            return Err(RegistryApiError::OutsideTenant(text));
        }
        TenantScope::new(state, operator)
    }

    /// Adds the person whom an ID token names as an operator, with the role of the token's binding.
    pub(crate) async fn log_in(mut self, request: LoginRequest, from: Option<String>) -> ApiResult<IssueReply> {
        let (csr, binding) = (&request.csr, &request.binding);
        let grant = oidc::authenticate(&self.context, &request.id_token, OidcCaller::Person { csr, binding }).await?;
        let (name, csr) = (grant.claims.operator_name(), request.csr);
        let mut role = grant.binding.role.clone().unwrap_or_default();
        role.extend(grant.binding.tenant.iter().map(|tenant| format!(":{tenant}")));
        (self.operator, self.personal_expiry) = (name.as_str().into(), Some(clock::wall().plus(LOGIN_LIFETIME)));
        let issued = self.add_operator(pb::AddOperatorRequest { name, role, csr }).await?;
        let shown = grant.binding.name_claim.clone().unwrap_or_else(|| vec!["email".into()]);
        let (subject, person) = (grant.claims.text(&["sub"]), grant.claims.text(&shown));
        info!(target: "audit", operator = %self.operator, binding = grant.name, subject, person, from, "logged in");
        Ok(issued)
    }

    pub(crate) async fn add_operator(&self, request: pb::AddOperatorRequest) -> ApiResult<IssueReply> {
        let name = request.name.clone();
        if !ServiceAccount::parse(&name).is_ok_and(|name| name.is_label()) {
            return Err(invalid_field(
                "name",
                "must have 1 to 63 lower-case letters, digits and inner '-'",
            ));
        }
        if is_shared_admin_name(name.as_str()) {
            return Err(invalid_field(
                "name",
                "is reserved for credentials from a node or Kubernetes; choose another",
            ));
        }
        let (role, tenant) = request.role.split_once(':').unzip();
        let role = match role.unwrap_or(&request.role) {
            "read" => SystemRole::OperatorRead,
            "operate" => SystemRole::OperatorOperate,
            "administer" => SystemRole::Operator,
            other => {
                return Err(invalid_field(
                    "role",
                    format!("{other:?} is not read, operate or administer"),
                ));
            }
        };
        let state = self.latest_state().await?;
        let id = match tenant {
            Some(tenant) => self.build_tenant_operator_id(&state, role, tenant)?,
            None => role.id(&self.context.trust_domain),
        };
        let subject = CertificateSubject::new(&id, Some(name.as_str()));
        let created_at =
            TenantOperator::from_id(&id).and_then(|it| state.cutoff(CredentialCutoff::TenantCreated(&it.tenant)));
        if created_at > Some(clock::wall().plus(2 * EARLIER_TENANT_MARGIN)) {
            return Err(invalid_field(
                "tenant",
                "was created by a clock that is ahead of this node's; correct the clocks, or use another name",
            ));
        }
        // Certificates count in whole seconds.
        let now = clock::wall().max(
            created_at
                .unwrap_or_default()
                .plus(EARLIER_TENANT_MARGIN + Duration::from_secs(1)),
        );
        // Limit the new certificate to the caller's own expiry, or operators could extend their access by adding
        // themselves again.
        let lifetime = match self.personal_expiry {
            Some(expiry) => certificate::remaining_certificate_lifetime(Some(expiry), now)?,
            None => OPERATOR_LIFETIME,
        };
        let issued = certificate::sign_csr(&state, &request.csr, subject, lifetime, now)?;
        let expires_at = Timestamp(issued.not_after_ms);
        self.record_operator(name.as_str(), expires_at).await?;
        self.log_audit(&format!("operator {name}"), "none", &request.role);
        Ok(issued)
    }

    fn build_tenant_operator_id(
        &self,
        state: &Arc<CatalogState>,
        role: SystemRole,
        tenant: &str,
    ) -> ApiResult<SpiffeId> {
        let (method, needs, level) = ("a tenant's operator", TENANT_OPERATORS_LEVEL, state.level());
        if level < needs {
            return Err(RegistryApiError::Unsupported { method, needs, level });
        }
        if !TenantOperator::ROLES.contains(&role) {
            return Err(invalid_field(
                "role",
                "administer cannot be limited to a tenant; use read or operate",
            ));
        }
        let tenant: TenantId = check_parsed_field("tenant", tenant.parse())?;
        let Some(record) = state.tenant(&tenant) else {
            let known = state.tenants().map(|it| it.id.to_string());
            return Err(lookup::not_found_error(
                "tenant",
                &tenant,
                known,
                "isthmus tenants lists them",
            ));
        };
        let namespace_limit = (record.region != self.context.config.region).then(|| record.namespaces.clone());
        let operator = TenantOperator {
            tenant,
            role,
            namespace_limit,
        };
        // Issue no credentials that would be refused at once.
        TenantScope::new(Arc::clone(state), &operator)?;
        let too_long = "belongs to a peer, and its namespaces do not fit in a certificate; split the tenant";
        operator
            .to_id(&self.context.trust_domain)
            .map_err(|_| invalid_field("tenant", too_long))
    }
}
