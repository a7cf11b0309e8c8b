//! Protobuf conversions for tenants, traffic overrides and peer region status.

use std::time::Duration;

use proto::registry::v1 as pb;

use super::TEXT_BYTES_MAX;
use super::error::{WireError, map_field_error, parse_repeated_field};
use crate::model::{RegionStatus, Tenant, TenantQuota, Timestamp, TrafficOverride};

impl From<Tenant> for pb::Tenant {
    fn from(tenant: Tenant) -> Self {
        Self {
            id: tenant.id.to_string(),
            namespaces: tenant.namespaces.iter().map(ToString::to_string).collect(),
            quota: Some(pb::Quota {
                requests_per_second: tenant.quota.requests_per_second,
                burst: tenant.quota.burst,
                services: tenant.quota.services,
                endpoints: tenant.quota.endpoints,
            }),
            region: tenant.region.to_string(),
        }
    }
}

impl TryFrom<pb::Tenant> for Tenant {
    type Error = WireError;
    fn try_from(tenant: pb::Tenant) -> Result<Self, WireError> {
        let quota = tenant.quota.unwrap_or_default();
        Ok(Self {
            id: map_field_error("tenant.id", tenant.id.parse())?,
            // The number of namespaces is limited when a tenant is written, not here: release 0.2.0 could store more,
            // and such a tenant must not make every catalog update fail to decode.
            namespaces: parse_repeated_field("tenant.namespaces", &tenant.namespaces)?,
            quota: TenantQuota {
                requests_per_second: check_rate("tenant.quota.requests_per_second", quota.requests_per_second)?,
                burst: check_rate("tenant.quota.burst", quota.burst)?,
                services: quota.services,
                endpoints: quota.endpoints,
            },
            region: map_field_error("tenant.region", tenant.region.parse())?,
        })
    }
}

fn check_rate(name: &'static str, rate: f64) -> Result<f64, WireError> {
    if (0.0..=1e9).contains(&rate) {
        Ok(rate)
    } else {
        Err(WireError::new(name, format!("{rate} is not between 0 and 1e9")))
    }
}

impl From<TrafficOverride> for pb::Override {
    fn from(traffic_override: TrafficOverride) -> Self {
        Self {
            id: traffic_override.id.to_string(),
            region: traffic_override.region.to_string(),
            percent: traffic_override.percent.into(),
            expires_at_ms: traffic_override.expires_at.0,
            origin: traffic_override.origin.to_string(),
            reason: traffic_override.reason,
        }
    }
}

impl TryFrom<pb::Override> for TrafficOverride {
    type Error = WireError;
    fn try_from(traffic_override: pb::Override) -> Result<Self, WireError> {
        let percent = u8::try_from(traffic_override.percent).ok();
        let percent = percent.filter(|percent| (1..=100).contains(percent));
        Ok(Self {
            id: map_field_error("override.id", traffic_override.id.parse())?,
            region: map_field_error("override.region", traffic_override.region.parse())?,
            percent: percent.ok_or_else(|| WireError::new("override.percent", "must be 1 to 100"))?,
            expires_at: Timestamp(traffic_override.expires_at_ms),
            origin: map_field_error("override.origin", traffic_override.origin.parse())?,
            reason: traffic_override.reason.chars().take(TEXT_BYTES_MAX).collect(),
        })
    }
}

impl From<RegionStatus> for pb::RegionStatus {
    fn from(status: RegionStatus) -> Self {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        Self {
            region: status.region.to_string(),
            trust_domain: status.trust_domain.to_string(),
            round_trip_us: status.round_trip.map_or(0, micros),
            heard_at_ms: status.heard_at.0,
            connected: status.connected,
            ..Self::default()
        }
    }
}

impl TryFrom<pb::RegionStatus> for RegionStatus {
    type Error = WireError;
    fn try_from(status: pb::RegionStatus) -> Result<Self, WireError> {
        Ok(Self {
            region: map_field_error("region.region", status.region.parse())?,
            trust_domain: map_field_error("region.trust_domain", status.trust_domain.parse())?,
            round_trip: (status.round_trip_us > 0).then(|| Duration::from_micros(status.round_trip_us)),
            heard_at: Timestamp(status.heard_at_ms),
            connected: status.connected,
        })
    }
}
