//! Object kinds stored as catalog records. `apply` and `delete` translate them into the same commands as `isthmus
//! tenants`, `export` and `peer accept`, so each has one source of truth.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    codes::ApplyResult,
    model::{Export, ExportAudience, ImportPolicy, RegionId, ServiceName, Tenant, TenantId},
    rules::{ObjectKind, RecordSpec},
};
use proto::admin::v1 as pb;

use super::{AdminHandler, ApplyStep, extract_object_name};
use crate::{
    api::admin::lookup,
    error::check_parsed_field,
    identity::authz::CallerRole,
    node::context::ApiResult,
    store::catalog::{CatalogCommand, CatalogState},
};

pub(super) fn is_catalog_record_kind(kind: &str) -> bool {
    ["Tenant", "ServiceExport", "ImportPolicy", "OidcIssuer", "OidcBinding"].contains(&kind)
}

impl AdminHandler {
    pub(super) fn put_record(&self, state: &CatalogState, record: RecordSpec, mut step: ApplyStep) -> ApplyStep {
        let after = record.to_object();
        step.outcome.name = Some(extract_object_name(&after));
        let held = match &record {
            RecordSpec::Tenant(id, ..) => find_tenant_record(state, id),
            RecordSpec::Export(service, _) => find_export_record(state, service),
            RecordSpec::Import(peer, _) => find_import_record(state, peer),
            RecordSpec::OidcIssuer(name, _) => state.oidc_issuer_spec(name),
            RecordSpec::OidcBinding(name, _) => state.oidc_binding_spec(name),
        };
        let before = held.map(|held| held.to_object().to_string());
        step.set_change(before.as_deref(), Some(&after.to_string()));
        if matches!(&record, RecordSpec::OidcBinding(name, _) if state.is_binding_suspended(name)) {
            step.outcome.change = ApplyResult::Changed.into();
            step.warn(
                "spec",
                "was suspended when its tenant or issuer was removed; applying it grants access again",
            );
        }
        if matches!(&record, RecordSpec::Tenant(id, ..) if before.is_some() && state.tenant_home(id).is_none()) {
            // This region becomes its home.
            step.outcome.change = ApplyResult::Changed.into();
        }
        let is_changed = step.outcome.change != ApplyResult::Unchanged;
        let command = match record {
            RecordSpec::Tenant(id, namespaces, quota) => {
                let region = state.tenant_home(&id).cloned();
                let region = region.unwrap_or_else(|| self.context.config.region.clone());
                if region != self.context.config.region {
                    let text = format!("tenant {id} belongs to region {region}; change it there");
                    step.reject("metadata.name", &text);
                }
                for namespace in &namespaces {
                    if let Some(other) = state.namespace_tenant(namespace).filter(|other| other.id != id) {
                        let text = format!("namespace {namespace} belongs to tenant {} already", other.id);
                        step.reject("spec.namespaces", &text);
                    }
                }
                CatalogCommand::PutTenant(Tenant {
                    id,
                    namespaces,
                    quota,
                    region,
                })
            }
            RecordSpec::Export(service, to) => {
                if state.own_definition(&service).is_none() {
                    let text =
                        format!("{service} has no workloads in this region yet; peers will see it once one registers");
                    step.warn("metadata.name", &text);
                }
                if let ExportAudience::Regions(regions) = &to {
                    reject_unknown_peers(&mut step, state, regions, "spec.to");
                }
                CatalogCommand::PutExport(Export {
                    service,
                    to,
                    created_at: self.context.now(),
                })
            }
            RecordSpec::Import(peer, services) => {
                reject_unknown_peers(&mut step, state, &[peer.clone()].into(), "metadata.name");
                CatalogCommand::PutImportPolicy {
                    peer,
                    policy: ImportPolicy::Services(services),
                }
            }
            RecordSpec::OidcIssuer(name, spec) => CatalogCommand::SetOidcIssuer { name, spec: Some(spec) },
            RecordSpec::OidcBinding(name, spec) => CatalogCommand::SetOidcBinding { name, spec: Some(spec) },
        };
        self.check_role(&command, &mut step);
        if is_changed && step.outcome.change != ApplyResult::Refused {
            step.command = Some(command);
        }
        step
    }

    pub(super) fn remove_record(
        &self,
        state: &CatalogState,
        kind: &ObjectKind,
        asked: &pb::ObjectName,
    ) -> ApiResult<ApplyStep> {
        let name = asked.name.clone();
        let (held, command) = match kind.name {
            "OidcIssuer" => (
                state.oidc_issuer_spec(&name),
                CatalogCommand::SetOidcIssuer { name, spec: None },
            ),
            "OidcBinding" => (
                state.oidc_binding_spec(&name),
                CatalogCommand::SetOidcBinding { name, spec: None },
            ),
            "Tenant" => {
                let id = check_parsed_field("name", asked.name.parse())?;
                (find_tenant_record(state, &id), CatalogCommand::RemoveTenant(id))
            }
            "ServiceExport" => {
                let namespace = check_parsed_field("namespace", asked.namespace.parse())?;
                let service = check_parsed_field("name", ServiceName::new(&asked.name, namespace))?;
                (
                    find_export_record(state, &service),
                    CatalogCommand::RemoveExport(service),
                )
            }
            _ => {
                let peer = check_parsed_field("name", asked.name.parse())?;
                let (held, policy) = (find_import_record(state, &peer), ImportPolicy::All);
                (held, CatalogCommand::PutImportPolicy { peer, policy })
            }
        };
        let mut step = ApplyStep::default();
        step.set_change(held.map(|held| held.to_object().to_string()).as_deref(), None);
        if step.outcome.change == ApplyResult::Removed {
            step.command = Some(command.clone());
            self.check_role(&command, &mut step);
        }
        Ok(step)
    }

    /// Only administrators decide where traffic may be sent, and who gets certificates.
    fn check_role(&self, command: &CatalogCommand, step: &mut ApplyStep) {
        use CatalogCommand::{PutExport, PutTenant, RemoveExport, RemoveTenant};
        let is_for_operators = matches!(command, PutTenant(_) | RemoveTenant(_) | PutExport(_) | RemoveExport(_));
        if !is_for_operators && self.who != CallerRole::Administrator {
            let text = "needs the role administer: isthmus operators add NAME --role administer";
            step.reject("kind", text);
        }
    }
}

/// Checks each binding with its issuer, as both will be after the request. The warning goes to the binding, or to the
/// issuer if only that is in the request.
pub(super) fn warn_about_shared_issuers(state: &CatalogState, steps: &mut [ApplyStep]) {
    let (mut issuers, mut bindings, mut positions) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    issuers.extend(state.oidc_issuers().iter().map(|(name, it)| (name, Some(&it.spec))));
    bindings.extend(state.oidc_bindings().iter().map(|(name, it)| (name, Some(&**it))));
    for (at, step) in steps.iter().enumerate() {
        if let Some(CatalogCommand::SetOidcIssuer { name, spec }) = &step.command {
            issuers.insert(name, spec.as_deref());
        } else if let Some(CatalogCommand::SetOidcBinding { name, spec }) = &step.command {
            bindings.insert(name, spec.as_deref());
        }
        if let Some(id) = step.outcome.name.as_ref().filter(|_| step.outcome.change != "refused") {
            positions.insert((id.kind.as_str(), &id.name), at);
        }
    }

    let warnings = bindings.into_iter().filter_map(|(name, binding)| {
        let binding = binding?;
        let issuer = issuers.get(&binding.issuer).copied().flatten()?;
        let at = positions.get(&("OidcBinding", name));
        let at = at.or(positions.get(&("OidcIssuer", &binding.issuer)))?;
        Some((*at, binding.check_shared_issuer(name, issuer)?))
    });
    let warnings: Vec<_> = warnings.collect();
    for (at, (problem, fix)) in warnings {
        steps[at].warn("spec", &format!("{problem}; {fix}"));
    }
}

fn find_tenant_record(state: &CatalogState, id: &TenantId) -> Option<RecordSpec> {
    state.tenant(id).map(|tenant| RecordSpec::from(&**tenant))
}

pub(super) fn find_export_record(state: &CatalogState, service: &ServiceName) -> Option<RecordSpec> {
    Some(RecordSpec::Export(service.clone(), state.export(service)?.to.clone()))
}

pub(super) fn find_import_record(state: &CatalogState, peer: &RegionId) -> Option<RecordSpec> {
    match &state.peer(peer)?.record.import {
        ImportPolicy::All => None,
        ImportPolicy::Services(services) => Some(RecordSpec::Import(peer.clone(), services.clone())),
    }
}

fn reject_unknown_peers(step: &mut ApplyStep, state: &CatalogState, regions: &BTreeSet<RegionId>, path: &str) {
    for error in regions.iter().filter_map(|it| lookup::require_peer(state, it).err()) {
        step.reject(path, &error.to_string());
    }
}
