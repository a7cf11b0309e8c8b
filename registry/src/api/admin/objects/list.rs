//! Lists configuration objects, including catalog records rendered as objects.

use mesh::{
    model::{Export, ObjectId},
    rules::{ObjectKind, RecordSpec, gateway::ISTIO_GATEWAY_KIND},
};
use proto::admin::v1 as pb;

use super::{
    AdminHandler, extract_object_name, object_name_to_proto,
    records::{find_export_record, find_import_record},
};
use crate::{
    node::context::ApiResult,
    store::catalog::{CatalogState, ObjectGeneration, ObjectHistory},
};

impl AdminHandler {
    pub(crate) async fn list_objects(&self, request: pb::ListObjectsRequest) -> ApiResult<pb::ObjectList> {
        let reading = self.read_catalog(request.read).await?;
        let kind = ObjectKind::find(&request.kind).map_or(request.kind.as_str(), |kind| kind.name);
        let is = |asked: &str, is: &str| asked.is_empty() || asked == is;
        let is_named = |its_kind: &str, namespace: &str, name: &str| {
            let is_kind = is(kind, its_kind) || (kind, its_kind) == ("Gateway", ISTIO_GATEWAY_KIND);
            is_kind && is(&request.namespace, namespace) && is(&request.name, name)
        };
        let has_id = |id: &ObjectId| is_named(id.kind(), id.namespace().as_str(), id.name());
        let is_asked = |row: &pb::ObjectRow| {
            let name = row.name.as_ref();
            name.is_some_and(|name| is_named(&name.kind, &name.namespace, &name.name))
        };
        let objects: Vec<_> = if request.history {
            // Catalog records have no history.
            let holds = reading.state.object_histories().filter(|(id, _)| has_id(id));
            let rows = holds.flat_map(|(id, hold)| hold.generations.iter().map(|it| build_object_row(id, hold, it)));
            rows.chain(list_record_rows(&reading.state)).filter(is_asked).collect()
        } else {
            list_current_objects(&reading.state, has_id).filter(is_asked).collect()
        };
        Ok(pb::ObjectList {
            objects,
            position: Some(reading.position),
        })
    }
}

/// The current configuration objects that `is_wanted` selects, plus all catalog records.
pub(super) fn list_current_objects(
    state: &CatalogState,
    is_wanted: impl Fn(&ObjectId) -> bool,
) -> impl Iterator<Item = pb::ObjectRow> {
    let holds = state.object_histories().filter(move |(id, _)| is_wanted(id));
    let newest = holds.map(|(id, hold)| build_object_row(id, hold, hold.newest()));
    newest.filter(|row| !row.body.is_empty()).chain(list_record_rows(state))
}

fn build_object_row(id: &ObjectId, hold: &ObjectHistory, generation: &ObjectGeneration) -> pb::ObjectRow {
    pb::ObjectRow {
        name: Some(object_name_to_proto(id)),
        region: id.region().to_string(),
        body: generation.body.as_deref().unwrap_or_default().to_owned(),
        generation: generation.number,
        created_at_ms: hold.created_at.0,
        changed_at_ms: generation.at.0,
        by: generation.by.clone(),
    }
}

fn list_record_rows(state: &CatalogState) -> impl Iterator<Item = pb::ObjectRow> + '_ {
    let own = state.region();
    let tenants = state.tenants().map(|it| (RecordSpec::from(&**it), Some(&it.region), 0));
    let export = move |it: &Export| Some((find_export_record(state, &it.service)?, own, it.created_at.0));
    let import = move |region| Some((find_import_record(state, region)?, own, 0));
    let exports = state.exports().filter_map(move |it| export(it));
    let imports = state.peers().map(|peer| &peer.record.region).filter_map(import);
    let issuers = state.oidc_issuers().keys().map(|name| state.oidc_issuer_spec(name));
    let bindings = state.oidc_bindings().keys().map(|name| state.oidc_binding_spec(name));
    let oidc = issuers.chain(bindings).flatten().map(move |record| (record, own, 0));
    let records = tenants.chain(exports).chain(imports).chain(oidc);
    records.map(|(record, region, created_at_ms)| {
        let body = record.to_object();
        pb::ObjectRow {
            name: Some(extract_object_name(&body)),
            region: region.map(ToString::to_string).unwrap_or_default(),
            body: body.to_string(),
            created_at_ms,
            ..pb::ObjectRow::default()
        }
    })
}
