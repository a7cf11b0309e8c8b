//! Admin calls for service exports and import policies.

use std::collections::BTreeSet;

use mesh::model::{Export, ExportAudience, ImportPolicy, ObjectId, RegionId, ServiceName, Timestamp, WireError};
use proto::admin::v1 as pb;

use super::{AdminHandler, lookup, status::policies};
use crate::{
    api::fields::{invalid_field, parse_set, to_strings},
    error::check_parsed_field,
    node::context::ApiResult,
    store::catalog::{CatalogCommand, CatalogState, CommandRejection},
};

impl AdminHandler {
    pub(crate) async fn list_exports(&self, options: pb::ReadOptions) -> ApiResult<pb::ExportList> {
        let reading = self.read_catalog(Some(options)).await?;
        Ok(pb::ExportList {
            exports: reading.state.exports().map(|export| export_to_proto(export)).collect(),
            position: Some(reading.position),
        })
    }

    /// Adds regions to a service's export.
    pub(crate) async fn put_export(&self, export: pb::Export) -> ApiResult<pb::ExportChanged> {
        let request = pb::SetExportRequest {
            export: Some(export),
            ..pb::SetExportRequest::default()
        };
        self.set_export(request).await
    }

    /// Adds regions to an export, or replaces them.
    pub(crate) async fn set_export(&self, request: pb::SetExportRequest) -> ApiResult<pb::ExportChanged> {
        let export = request.export.ok_or_else(|| WireError::new("export", "is missing"))?;
        let service: ServiceName = check_parsed_field("service", export.service.parse())?;
        let to = parse_audience(&export)?;
        let state = self.latest_state().await?;
        if !request.force {
            lookup::require_local_service(&state, &service)?;
            if let ExportAudience::Regions(regions) = &to {
                regions.iter().try_for_each(|peer| lookup::require_peer(&state, peer))?;
            }
        }
        let command = match request.replace {
            true => replace_export_command(&service, to, self.context.now()),
            false => change_export_command(&state, &service, to, BTreeSet::new(), self.context.now()),
        };
        self.commit_export(&service, command).await
    }

    /// Removes an export, or only some of its regions.
    pub(crate) async fn remove_export(&self, request: pb::RemoveExportRequest) -> ApiResult<pb::ExportChanged> {
        let service: ServiceName = check_parsed_field("service", request.service.parse())?;
        let from: BTreeSet<RegionId> = parse_set("from", &request.from)?;
        let state = self.latest_state().await?;
        let Some(export) = state.export(&service) else {
            // The name of an existing service is no typo, and a suggestion would withdraw another service.
            let exports = state.exports().filter(|_| !state.is_defined(&service));
            let exports = exports.map(|export| export.service.to_string());
            let hint = "isthmus exports lists them";
            return Err(lookup::not_found_error("export", &service, exports, hint));
        };
        let (namespace, region) = (service.namespace().clone(), self.context.config.region.clone());
        let of_cluster = ObjectId::new("ClusterExport", namespace, service.name(), region).ok();
        if of_cluster.is_some_and(|id| state.object_body(&id).is_some()) {
            let (namespace, name) = (service.namespace(), service.name());
            let delete = format!("kubectl delete serviceexport {name} --namespace {namespace}");
            let text = format!("an object of the cluster exports {service}; delete it: {delete}");
            return Err(CommandRejection::Conflict(text).into());
        }
        if from.is_empty() {
            let position = self.commit(CatalogCommand::RemoveExport(service)).await?.position;
            return Ok(pb::ExportChanged {
                position,
                ..pb::ExportChanged::default()
            });
        }
        // An export may still list a region that is no longer a peer.
        let is_named = |region: &RegionId| matches!(&export.to, ExportAudience::Regions(to) if to.contains(region));
        for region in from.iter().filter(|region| !is_named(region)) {
            lookup::require_peer(&state, region)?;
        }
        let command = change_export_command(&state, &service, ExportAudience::Nobody, from, self.context.now());
        self.commit_export(&service, command).await
    }

    async fn commit_export(&self, service: &ServiceName, command: CatalogCommand) -> ApiResult<pb::ExportChanged> {
        let position = self.commit(command).await?.position;
        let state = self.latest_state().await?;
        let export = state.export(service).map(|export| export_to_proto(export));
        // The view may not have this export yet.
        let (view, exported) = (self.context.views.load(), state.service(service));
        let exported = policies::ExportedServices::among(&view, exported.iter());
        let mut warnings = policies::list_failover_denials(&exported);
        warnings.extend(policies::list_deny_bypasses(&exported));
        Ok(pb::ExportChanged {
            position,
            export,
            warnings,
        })
    }

    pub(crate) async fn put_import_policy(&self, request: pb::ImportPolicy) -> ApiResult<pb::Committed> {
        let peer: RegionId = check_parsed_field("peer", request.peer.parse())?;
        let services: BTreeSet<ServiceName> = parse_set("services", &request.services)?;
        let policy = match (request.all, services.is_empty()) {
            (true, true) => ImportPolicy::All,
            (true, false) => return Err(invalid_field("services", "must be empty when all is set")),
            (false, _) => ImportPolicy::Services(services),
        };
        self.commit(CatalogCommand::PutImportPolicy { peer, policy }).await
    }
}

/// The command that exports a service to exactly `to`.
fn replace_export_command(service: &ServiceName, to: ExportAudience, now: Timestamp) -> CatalogCommand {
    let service = service.clone();
    match to {
        ExportAudience::Nobody => CatalogCommand::RemoveExport(service),
        to => CatalogCommand::PutExport(Export {
            service,
            to,
            created_at: now,
        }),
    }
}

/// The command that adds and removes regions. While a node of release 0.1.0 is a member, the result is computed here,
/// so a concurrent change of the same export can be overwritten.
fn change_export_command(
    state: &CatalogState,
    service: &ServiceName,
    add: ExportAudience,
    remove: BTreeSet<RegionId>,
    now: Timestamp,
) -> CatalogCommand {
    let current = state.export(service).map(|it| it.to.clone()).unwrap_or_default();
    let peers = state.peers().map(|peer| peer.record.region.clone());
    let result = current.union(&add).without_regions(&remove, peers);
    let command = CatalogCommand::ChangeExport {
        service: service.clone(),
        add,
        remove,
    };
    if command.level() <= state.level() {
        return command;
    }
    replace_export_command(service, result, now)
}

fn parse_audience(request: &pb::Export) -> ApiResult<ExportAudience> {
    let regions: BTreeSet<RegionId> = parse_set("to", &request.to)?;
    match (request.to_all, regions.is_empty()) {
        (true, true) => Ok(ExportAudience::Everybody),
        (false, false) => Ok(ExportAudience::Regions(regions)),
        (true, false) => Err(invalid_field("to", "must be empty when to_all is set")),
        (false, true) => {
            let reason = "is empty; name at least one peer, set to_all, or remove the export";
            Err(invalid_field("to", reason))
        }
    }
}

pub(super) fn export_to_proto(export: &Export) -> pb::Export {
    let (to_all, to) = match &export.to {
        ExportAudience::Nobody => (false, Vec::new()),
        ExportAudience::Regions(regions) => (false, to_strings(regions)),
        ExportAudience::Everybody => (true, Vec::new()),
    };
    pb::Export {
        service: export.service.to_string(),
        to_all,
        to,
        created_at_ms: export.created_at.0,
    }
}

pub(super) fn import_policy_to_proto(peer: &RegionId, policy: &ImportPolicy) -> pb::ImportPolicy {
    let (all, services) = match policy {
        ImportPolicy::All => (true, Vec::new()),
        ImportPolicy::Services(services) => (false, to_strings(services)),
    };
    let peer = peer.to_string();
    pb::ImportPolicy { peer, all, services }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_can_be_changed_during_a_rolling_upgrade() {
        let service: ServiceName = "pay.shop".parse().expect("valid");
        let us = BTreeSet::from([RegionId::parse("us").expect("valid")]);
        let (state, now) = (CatalogState::default(), Timestamp(1));
        let added = change_export_command(
            &state,
            &service,
            ExportAudience::Regions(us.clone()),
            BTreeSet::new(),
            now,
        );
        assert!(added.level() <= state.level());
        assert!(matches!(added, CatalogCommand::PutExport(export) if export.to == ExportAudience::Regions(us.clone())));
        let removed = change_export_command(&state, &service, ExportAudience::Nobody, us, now);
        assert!(matches!(removed, CatalogCommand::RemoveExport(_)));
    }

    #[test]
    fn export_needs_either_all_or_named_peers() {
        let request = |to_all, to: &[&str]| pb::Export {
            service: "pay.shop".into(),
            to_all,
            to: to.iter().map(ToString::to_string).collect(),
            created_at_ms: 0,
        };
        assert_eq!(
            parse_audience(&request(true, &[])).expect("all"),
            ExportAudience::Everybody
        );
        assert!(
            parse_audience(&request(false, &["us"]))
                .expect("one")
                .includes(&RegionId::parse("us").expect("valid"))
        );
        for bad in [request(true, &["us"]), request(false, &[]), request(false, &["US"])] {
            assert!(parse_audience(&bad).is_err(), "{bad:?}");
        }
    }
}
