//! Rewrites updates so that a proxy or peer of an earlier release can decode them. Deterministic, no I/O.

use mesh::model::{RegionId, Timestamp};
use prost::Message;
use proto::registry::v1::{self as pb, resource::Kind};

use super::{
    ClientVersion,
    objects::{LegacyObjectRewrite, rewrite_for_0_2},
};

/// Registries of earlier releases exit on a record over 128 KiB; this leaves room for the log entry around it.
const TENANT_BYTES_MAX: usize = 96 * 1024;
/// Earlier releases cannot decode an update with a tenant that has more namespaces than this.
pub(crate) const TENANT_NAMESPACES_MAX: usize = 4096;

impl ClientVersion {
    /// Rewrites one message of an update for a subscriber inside the region.
    pub(crate) fn rewrite_for_proxy(self, update: &mut pb::Update) {
        if self == Self::Current {
            return;
        }
        self.rewrite_objects(update);
        let fits = |tenant: &pb::Tenant| tenant.namespaces.len() <= TENANT_NAMESPACES_MAX;
        update
            .upserts
            .retain(|resource| resource_as_tenant(resource).is_none_or(fits));
        if self != Self::V0_1 {
            return;
        }
        for key in &mut update.removed {
            if let Some(id) = key.strip_prefix("tenant/") {
                *key = format!("share/{id}");
            }
        }
        update.upserts.retain_mut(|resource| {
            let Some(tenant) = resource_as_tenant(resource) else {
                return true;
            };
            let Some(quota) = tenant_rate_limit(tenant) else {
                update.removed.push(format!("share/{}", tenant.id));
                return false;
            };
            resource.kind = Some(Kind::TenantShare(build_legacy_rate_share(tenant, quota)));
            true
        });
    }

    /// Rewrites one message of an update for a peer. Returns whether it withheld a tenant.
    pub(crate) fn rewrite_for_peer(self, update: &mut pb::Update, peer: &RegionId, now: Timestamp) -> bool {
        if self == Self::Current {
            return false;
        }
        self.rewrite_objects(update);
        let upserts = &mut update.upserts;
        let before = upserts.len();
        upserts.retain(|resource| !resource_as_tenant(resource).is_some_and(exceeds_legacy_limits));
        let has_withheld = upserts.len() < before;
        if self == Self::V0_1 {
            // A region status without proxy counts would erase those that the peer has stored; see the `proxy_counts`
            // module.
            upserts.retain(|resource| !matches!(resource.kind, Some(Kind::RegionStatus(_))));
            let leases = upserts
                .iter()
                .filter_map(|resource| build_quota_lease(resource_as_tenant(resource)?, peer, now));
            let kinds: Vec<_> = leases.map(Kind::QuotaLease).collect();
            upserts.extend(kinds.into_iter().map(|kind| pb::Resource { kind: Some(kind) }));
        }
        has_withheld
    }

    fn rewrite_objects(self, update: &mut pb::Update) {
        update.upserts.retain_mut(|resource| match (&mut resource.kind, self) {
            (Some(Kind::Object(_)), Self::V0_1) => false,
            (Some(Kind::Object(object)), Self::V0_2) => match rewrite_for_0_2(&object.kind, &object.body) {
                LegacyObjectRewrite::Unchanged => true,
                LegacyObjectRewrite::Equivalent(body) | LegacyObjectRewrite::Stricter(body) => {
                    object.body = body;
                    true
                }
                LegacyObjectRewrite::Withheld => false,
            },
            _ => true,
        });
    }
}

fn resource_as_tenant(resource: &pb::Resource) -> Option<&pb::Tenant> {
    match &resource.kind {
        Some(Kind::Tenant(tenant)) => Some(tenant),
        _ => None,
    }
}

/// Whether a peer of an earlier release cannot store this tenant.
pub(crate) fn exceeds_legacy_limits(tenant: &pb::Tenant) -> bool {
    tenant.encoded_len() > TENANT_BYTES_MAX || tenant.namespaces.len() > TENANT_NAMESPACES_MAX
}

fn tenant_rate_limit(tenant: &pb::Tenant) -> Option<pb::Quota> {
    tenant.quota.filter(|quota| quota.requests_per_second > 0.0)
}

/// A per-proxy rate limit share equal to the tenant's whole limit. A 0.1.0 proxy cannot follow rate caps, so it
/// enforces the limit locally, as any proxy does in a partition.
fn build_legacy_rate_share(tenant: &pb::Tenant, quota: pb::Quota) -> pb::TenantShare {
    let rate = quota.requests_per_second;
    pb::TenantShare {
        tenant: tenant.id.clone(),
        namespaces: tenant.namespaces.clone(),
        rate,
        burst: quota.burst.max(1.0),
        proxies: 1,
        epoch: 0,
        least: rate,
        least_since: 0,
        floor: rate,
    }
}

/// A non-expiring quota lease for the whole limit, since a 0.1.0 peer cannot follow rate caps. Its epoch is the current
/// time, so it replaces earlier leases.
fn build_quota_lease(tenant: &pb::Tenant, peer: &RegionId, now: Timestamp) -> Option<pb::QuotaLease> {
    Some(pb::QuotaLease {
        tenant: tenant.id.clone(),
        region: peer.to_string(),
        epoch: u64::try_from(now.0).unwrap_or(0),
        rate: 0.0,
        floor: tenant_rate_limit(tenant)?.requests_per_second,
        expires_at_ms: i64::MAX,
    })
}

#[cfg(test)]
mod tests {
    use mesh::model::CatalogResource;

    use super::*;
    use crate::store::catalog::testing::{build_config_object, build_tenant, parse_id};

    fn sample_update() -> pb::Update {
        let resources = [
            CatalogResource::Object(build_config_object("pay", "eu")),
            CatalogResource::Tenant(build_tenant("acme", &["shop"], "eu", 5.0)),
            CatalogResource::Tenant(build_tenant("free", &["blog"], "eu", 0.0)),
        ];
        pb::Update {
            upserts: resources.map(Into::into).into(),
            removed: vec!["tenant/gone".into()],
            ..pb::Update::default()
        }
    }

    fn list_resource_kinds(update: &pb::Update) -> Vec<&Kind> {
        update
            .upserts
            .iter()
            .filter_map(|resource| resource.kind.as_ref())
            .collect()
    }

    #[test]
    fn v0_1_proxy_gets_rate_limit_shares_and_no_config_objects() {
        let mut update = sample_update();
        ClientVersion::V0_1.rewrite_for_proxy(&mut update);
        assert!(
            matches!(list_resource_kinds(&update)[..], [Kind::TenantShare(share)] if share.rate == 5.0 && share.epoch == 0)
        );
        assert_eq!(update.removed, ["share/gone", "share/free"]);
    }

    #[test]
    fn v0_1_peer_gets_quota_leases_and_no_config_objects() {
        let mut update = sample_update();
        update.upserts.push(pb::Resource {
            kind: Some(Kind::RegionStatus(pb::RegionStatus::default())),
        });
        assert!(!ClientVersion::V0_1.rewrite_for_peer(&mut update, &parse_id("us"), Timestamp(9)));
        let [Kind::Tenant(_), Kind::Tenant(_), Kind::QuotaLease(lease)] = list_resource_kinds(&update)[..] else {
            panic!("{update:?}");
        };
        assert_eq!(
            (&*lease.tenant, &*lease.region, lease.floor, lease.epoch),
            ("acme", "us", 5.0, 9)
        );
    }

    #[test]
    fn a_tenant_with_more_namespaces_than_older_releases_decode_is_withheld() {
        let namespaces: Vec<_> = (0..=TENANT_NAMESPACES_MAX).map(|n| format!("n{n}")).collect();
        let namespaces: Vec<_> = namespaces.iter().map(String::as_str).collect();
        let wide = pb::Update {
            upserts: vec![CatalogResource::Tenant(build_tenant("wide", &namespaces, "eu", 5.0)).into()],
            ..pb::Update::default()
        };
        for release in [ClientVersion::V0_1, ClientVersion::V0_2] {
            let (mut for_proxy, mut for_peer) = (wide.clone(), wide.clone());
            release.rewrite_for_proxy(&mut for_proxy);
            release.rewrite_for_peer(&mut for_peer, &parse_id("us"), Timestamp(9));
            assert!(for_proxy.upserts.is_empty() && for_peer.upserts.is_empty());
        }
    }

    #[test]
    fn v0_2_clients_get_every_resource_within_their_size_limits() {
        let mut rewritten = sample_update();
        ClientVersion::V0_2.rewrite_for_proxy(&mut rewritten);
        assert_eq!(rewritten, sample_update());

        let namespaces: Vec<_> = (0..4_000).map(|n| format!("{n:036}")).collect();
        let namespaces: Vec<_> = namespaces.iter().map(String::as_str).collect();
        rewritten
            .upserts
            .push(CatalogResource::Tenant(build_tenant("large", &namespaces, "eu", 5.0)).into());
        assert!(!ClientVersion::Current.rewrite_for_peer(&mut rewritten, &parse_id("us"), Timestamp(9)));
        assert!(ClientVersion::V0_2.rewrite_for_peer(&mut rewritten, &parse_id("us"), Timestamp(9)));
        assert_eq!(rewritten, sample_update());
    }
}
