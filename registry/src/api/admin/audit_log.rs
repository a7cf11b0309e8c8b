//! Audit log of operator actions: one log line per change, with target `audit`, naming the operator, the resource, and
//! its old and new value.

use std::sync::Arc;

use mesh::{
    identity::TenantOperator,
    model::{Export, ExportAudience, ImportPolicy, OverrideId, ServiceName, Tenant, TenantId},
    net::grpc::{CLIENT_ERRORS_HEADER, CertificateExpiry, CertificateStart, GrpcCaller},
    rules::RecordSpec,
};
use tracing::info;

use super::{AdminHandler, revocations::describe_revocation, trust_domains::describe_trust_domain};
use crate::{
    api::fields::to_strings,
    identity::authz::CallerRole,
    node::context::ApiResult,
    store::{
        catalog::{
            CatalogCommand, CatalogState, RotationStage, TokenGrant, TokenRecord, shared_admin::is_shared_admin_name,
        },
        raft::propose::CommittedProposal,
    },
};

impl AdminHandler {
    /// Returns a handler for the caller of `request`, named by its certificate or else its service account.
    pub(super) fn for_caller(&self, request: &tonic::Request<()>) -> Self {
        let caller = GrpcCaller::from_request(request);
        let name = caller.and_then(|caller| caller.name.as_deref());
        let person = name.filter(|name| !is_shared_admin_name(name));
        let account = |caller: &GrpcCaller| Some(caller.id.as_ref()?.workload()?.1.as_str().into());
        let operator = caller.and_then(|caller| caller.name.clone().or_else(|| account(caller)));
        let who = caller.map(|caller| CallerRole::from_identity(caller.id.as_ref(), &self.context.trust_domain));
        Self {
            who: who.unwrap_or(self.who),
            tenant_operator: caller.and_then(|caller| TenantOperator::from_id(caller.id.as_ref()?)),
            personal_expiry: person.map(|_| CertificateExpiry::from_request(request).unwrap_or_default()),
            certificate_start: request.extensions().get().map(|CertificateStart(at)| *at),
            wants_client_errors: request.metadata().contains_key(CLIENT_ERRORS_HEADER),
            context: Arc::clone(&self.context),
            operator: operator.unwrap_or_else(|| Arc::clone(&self.operator)),
        }
    }

    /// Writes a completed change to the audit log.
    pub(super) fn log_audit(&self, changed: &str, from: &str, to: &str) {
        info!(target: "audit", operator = %self.operator, changed, from, to);
    }

    /// Proposes an operator's command and logs what it changed. If two operators change the same resource concurrently,
    /// either line may show both changes.
    pub(super) async fn propose(&self, command: CatalogCommand) -> ApiResult<CommittedProposal> {
        if describe_changed_resource(&command, &self.context.replica.state()).is_none() {
            return self.context.propose(command).await;
        }
        let before = describe_changed_resource(&command, &*self.latest_state().await?);
        let committed = self.context.propose(command.clone()).await?;
        // The command is already committed, so fall back to local state if the read fails.
        let state = self.latest_state().await;
        let after = describe_changed_resource(&command, &state.unwrap_or_else(|_| self.context.replica.state()));
        if let (Some((changed, from)), Some((_, to))) = (before, after)
            && from != to
        {
            self.log_audit(&changed, &from, &to);
        }
        Ok(committed)
    }
}

/// Describes the resource that `command` changes and its value in `state`. `None` for non-operator commands and drill
/// renewals.
fn describe_changed_resource(command: &CatalogCommand, state: &CatalogState) -> Option<(String, String)> {
    let (resource, value) = match command {
        CatalogCommand::PutExport(Export { service, .. })
        | CatalogCommand::RemoveExport(service)
        | CatalogCommand::ChangeExport { service, .. } => describe_export(state, service),
        CatalogCommand::PutImportPolicy { peer, .. } => {
            let imported = state.peer(peer).map(|peer| match &peer.record.import {
                ImportPolicy::All => "all".to_owned(),
                ImportPolicy::Services(services) => to_strings(services).join(", "),
            });
            (format!("import from {peer}"), imported)
        }
        CatalogCommand::PutTenant(Tenant { id, .. }) | CatalogCommand::RemoveTenant(id) => describe_tenant(state, id),
        CatalogCommand::ChangeRevocations(change) => describe_revocation(state, change)?,
        CatalogCommand::PutToken(record) => describe_token(state, record),
        CatalogCommand::PutTrustDomain(record) => describe_trust_domain(state, record.domain.name()),
        CatalogCommand::RemoveTrustDomain(name) => describe_trust_domain(state, name),
        CatalogCommand::SetOidcIssuer { name, .. } => describe_spec("OidcIssuer", name, state.oidc_issuer_spec(name)),
        CatalogCommand::SetOidcBinding { name, .. } => {
            let (resource, spec) = describe_spec("OidcBinding", name, state.oidc_binding_spec(name));
            let note = if state.is_binding_suspended(name) {
                " (suspended)"
            } else {
                ""
            };
            (resource, spec.map(|spec| spec + note))
        }
        CatalogCommand::RemovePeer(id) => (format!("peer {id}"), state.peer(id).map(|_| "joined".to_owned())),
        CatalogCommand::RepairPeer(region) => {
            let held = state.peer(region).and_then(|peer| peer.held);
            let held = held.map(|held| format!("revision {}", held.revision));
            (format!("copy of peer {region}"), held)
        }
        CatalogCommand::Rotate(_) => {
            let stage = match state.rotation().map(|rotation| rotation.stage) {
                None => "no change",
                Some(RotationStage::Ordered) => "change ordered",
                Some(_) => "change in progress",
            };
            ("root certificate".to_owned(), Some(stage.to_owned()))
        }
        CatalogCommand::StartDrill(drill) => describe_drill(state, &drill.order.id),
        CatalogCommand::EndDrill(id) => describe_drill(state, id),
        CatalogCommand::ReleaseUnverified => {
            let count = state.unverified_count().to_string();
            ("unverified endpoints".to_owned(), Some(count))
        }
        CatalogCommand::RemoveService(service) => {
            let defined = state.own_definition(service).map(|_| "defined".to_owned());
            (format!("service {service}"), defined)
        }
        CatalogCommand::SetMaintenance { workload, .. } => {
            let state = if state.is_in_maintenance(workload) { "on" } else { "off" };
            (format!("maintenance of {workload}"), Some(state.to_owned()))
        }
        CatalogCommand::ChangeObject(change) => {
            let newest = state.object_history(&change.id).map(|hold| hold.newest());
            let generation = newest.filter(|newest| newest.body.is_some());
            let generation = generation.map(|newest| format!("generation {}", newest.number));
            (change.id.to_string(), generation)
        }
        CatalogCommand::Together(commands) => {
            let all = commands
                .iter()
                .filter_map(|command| describe_changed_resource(command, state));
            let (changed, values): (Vec<_>, Vec<_>) = all.unzip();
            (changed.join("; "), Some(values.join("; ")))
        }
        CatalogCommand::SetAccount { account, .. } => {
            let services = to_strings(state.allowed_services(account)).join(", ");
            let weight_max = state.account_grant(account).weight_max;
            let grant = format!("serves {services}, weight up to {weight_max}");
            (format!("account {account}"), Some(grant))
        }
        _ => return None,
    };
    Some((resource, value.unwrap_or_else(|| "none".to_owned())))
}

fn describe_spec(kind: &str, name: &str, record: Option<RecordSpec>) -> (String, Option<String>) {
    let spec = record.map(|it| it.to_object()["spec"].to_string());
    (format!("{kind} {name}"), spec)
}

fn describe_export(state: &CatalogState, service: &ServiceName) -> (String, Option<String>) {
    let audience = match state.export_audience(service) {
        ExportAudience::Nobody => None,
        ExportAudience::Everybody => Some("all".to_owned()),
        ExportAudience::Regions(regions) => Some(to_strings(&regions).join(", ")),
    };
    (format!("export {service}"), audience)
}

fn describe_tenant(state: &CatalogState, id: &TenantId) -> (String, Option<String>) {
    let tenant = state.tenant(id).map(|tenant| {
        let (quota, namespaces) = (&tenant.quota, to_strings(&tenant.namespaces).join(", "));
        let note = state.tenant_home(id).map_or(" (no home region)", |_| "");
        format!(
            "namespaces {namespaces}; {} requests/s, burst {}, {} services, {} endpoints{note}",
            quota.requests_per_second, quota.burst, quota.services, quota.endpoints
        )
    });
    (format!("tenant {id}"), tenant)
}

fn describe_token(state: &CatalogState, TokenRecord { digest, grant, .. }: &TokenRecord) -> (String, Option<String>) {
    let holder = match grant {
        TokenGrant::Workload {
            namespace,
            service_account,
        } => format!("account {namespace}/{service_account}"),
        TokenGrant::Peer { for_region: None } => "any peer".to_owned(),
        TokenGrant::Peer { for_region: Some(id) } => format!("peer {id}"),
        TokenGrant::Node => "a node".to_owned(),
    };
    let uses = state.token(digest).map(|token| format!("{} uses", token.uses));
    (format!("token for {holder}"), uses)
}

fn describe_drill(state: &CatalogState, id: &OverrideId) -> (String, Option<String>) {
    let drill = state.drills().find(|drill| drill.order.id == *id);
    let shown = drill.map(|drill| format!("{} % away from {}", drill.order.percent, drill.order.region));
    (format!("drill {id}"), shown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::testing::{TestCatalog, build_export_audience, build_workload_lease, parse_id};

    #[test]
    fn audit_entry_shows_old_and_new_value() {
        let mut world = TestCatalog::new("eu");
        world.attach(build_workload_lease("pay-1", &["pay.shop"]));
        let mut audit = |command: CatalogCommand| {
            let before = describe_changed_resource(&command, &world.state).expect("an operator's");
            world.apply_command(command.clone());
            let after = describe_changed_resource(&command, &world.state).expect("an operator's");
            [before.0, before.1, after.1]
        };
        let export = |add: &[&str], remove: &[&str]| CatalogCommand::ChangeExport {
            service: parse_id("pay.shop"),
            add: if add.is_empty() {
                ExportAudience::Nobody
            } else {
                build_export_audience(add)
            },
            remove: remove.iter().map(|region| parse_id(region)).collect(),
        };
        assert_eq!(audit(export(&["us"], &[])), ["export pay.shop", "none", "us"]);
        assert_eq!(audit(export(&["ap"], &[])), ["export pay.shop", "us", "ap, us"]);
        let maintenance = CatalogCommand::SetMaintenance {
            workload: parse_id("pay-1"),
            begins: true,
        };
        assert_eq!(audit(maintenance), ["maintenance of pay-1", "off", "on"]);
        let account = CatalogCommand::SetAccount {
            account: parse_id("shop/blog"),
            services: [parse_id("pay.shop")].into(),
            weight_max: 200,
        };
        assert_eq!(
            audit(account),
            [
                "account shop/blog",
                "serves blog.shop, weight up to 100",
                "serves blog.shop, pay.shop, weight up to 200"
            ]
        );
    }
}
