//! Commands that change service exports. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::model::{Export, ExportAudience, RegionId, ServiceName};

use super::{BatchTransaction, CommandResult, conflict_error, not_found_error};
use crate::store::catalog::CommandReply;

impl BatchTransaction<'_> {
    pub(super) fn put_export(&mut self, export: &Export) -> CommandResult {
        self.own_region()?;
        let mut export = export.clone();
        if let Some(before) = self.state.exports.get(&export.service) {
            // Keep the creation time when the audience changes, because the oldest export wins conflicts.
            export.created_at = before.created_at;
        }
        self.set_export(&export.service.clone(), Some(export));
        Ok(CommandReply::Done)
    }

    pub(super) fn change_export(
        &mut self,
        service: &ServiceName,
        add: &ExportAudience,
        remove: &BTreeSet<RegionId>,
    ) -> CommandResult {
        self.own_region()?;
        let before = self.state.exports.get(service);
        let created_at = before.map_or(self.at, |export| export.created_at);
        let peers = self.state.peers.keys().cloned();
        let to = self
            .state
            .export_audience(service)
            .union(add)
            .without_regions(remove, peers);
        let export = (to != ExportAudience::Nobody).then(|| Export {
            service: service.clone(),
            to,
            created_at,
        });
        self.set_export(service, export);
        Ok(CommandReply::Done)
    }

    /// Removes a service that no local proxy serves, along with its export. Without this command the definition would
    /// expire on its own, but the export would stay.
    pub(super) fn remove_service(&mut self, name: &ServiceName) -> CommandResult {
        let region = self.own_region()?;
        let endpoints = self.state.endpoints(name).filter(|endpoint| !endpoint.is_direct());
        let own = endpoints.filter(|endpoint| endpoint.locality.region == region).count();
        if own > 0 {
            let text = format!("service {name} has {own} endpoints in this region; stop their proxies first");
            return Err(conflict_error(text));
        }
        if self.state.own_definition(name).is_none() && self.state.export(name).is_none() {
            return Err(not_found_error("service", name));
        }
        // Nothing else removes the endpoints without a proxy of a cluster that no longer exists.
        for endpoint in self.state.endpoint_map(name).values().filter(|it| it.is_direct()) {
            self.remove_endpoint(name, &endpoint.id);
        }
        self.set_export(name, None);
        self.remove_definition(name, &region);
        Ok(CommandReply::Done)
    }

    pub(super) fn remove_export(&mut self, service: &ServiceName) -> CommandResult {
        if !self.state.exports.contains_key(service) {
            return Err(not_found_error("export of service", service));
        }
        self.set_export(service, None);
        Ok(CommandReply::Done)
    }
}
