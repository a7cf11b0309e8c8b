//! Protobuf conversions for catalog updates, with interning of repeated strings.

use std::sync::Arc;

use proto::registry::{v1 as pb, v1::resource::Kind};

use super::{WireError, error::map_field_error};
use crate::model::{CatalogResource, CatalogUpdate, ResourceKey, StringInterner, Timestamp};

impl From<CatalogUpdate> for pb::Update {
    fn from(update: CatalogUpdate) -> Self {
        Self {
            region: update.region.to_string(),
            held: Some(update.held.into()),
            full: update.full,
            upserts: update.upserts.into_iter().map(Into::into).collect(),
            removed: update.removed.iter().map(ResourceKey::to_string).collect(),
            committed_at_ms: update.committed_at.map_or(0, |at| at.0),
            more: false,
            interest: 0,
        }
    }
}

impl TryFrom<pb::Update> for CatalogUpdate {
    type Error = WireError;
    /// Resources and keys of a kind that this version does not use are skipped.
    fn try_from(update: pb::Update) -> Result<Self, WireError> {
        let (mut texts, mut last) = (StringInterner::default(), None);
        let known = update.upserts.into_iter().filter_map(|resource| resource.kind);
        let known =
            known.filter(|kind| !matches!(kind, Kind::TenantShare(_) | Kind::QuotaLease(_) | Kind::LeaseReport(_)));
        let upserts = known.map(|kind| {
            let mut resource = CatalogResource::try_from(kind)?;
            // Intern strings to save memory: endpoints repeat a few zones, clusters and identities, and arrive grouped
            // by service.
            if let CatalogResource::Endpoint(endpoint) = &mut resource
                && let Some(endpoint) = Arc::get_mut(endpoint)
            {
                endpoint.intern(&mut texts);
                match &last {
                    Some(last) if *last == endpoint.service => endpoint.service.clone_from(last),
                    _ => last = Some(endpoint.service.clone()),
                }
            }
            Ok::<_, WireError>(resource)
        });
        let removed = update.removed.iter();
        let removed = removed.filter_map(|key| ResourceKey::parse_known(key).transpose());
        Ok(Self {
            region: map_field_error("update.region", update.region.parse())?,
            held: map_field_error("update.held", update.held.ok_or("is missing"))?.into(),
            full: update.full,
            upserts: upserts.collect::<Result<_, _>>()?,
            removed: removed.collect::<Result<_, _>>()?,
            committed_at: (update.committed_at_ms != 0).then_some(Timestamp(update.committed_at_ms)),
        })
    }
}
