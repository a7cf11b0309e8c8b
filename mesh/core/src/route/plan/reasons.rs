//! The text that explains why an endpoint has its rank or is excluded. Deterministic, no I/O.

use std::fmt;

use super::RankReason;

impl fmt::Display for RankReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::Fresh(part) => write!(f, "new, gets {:.0} % of its share", part * 100.0),
            Self::Ramp(part) => write!(f, "recovering, gets {:.0} % of its share", part * 100.0),
            Self::Unverified => {
                f.write_str("unverified: its lease expired together with many others; used until requests fail")
            }
            Self::Held(left) => write!(f, "recovered; gets traffic in {left:.0} s"),
            Self::Serving => f.write_str("not ready; finishing open requests"),
            Self::Ejected(fault, left) => write!(f, "ejected: {}; next trial in {left:.0} s", fault.as_str()),
            Self::GatewaysOut(cluster) => write!(f, "all gateways into cluster {cluster} are ejected"),
            Self::Unhealthy => f.write_str("health check failing"),
            Self::PodNotReady => f.write_str("the pod is not ready"),
            Self::Draining => f.write_str("draining"),
            Self::Maintenance => f.write_str("in maintenance"),
            Self::NoGateway(cluster) => write!(f, "no gateway into cluster {cluster} is known"),
            Self::GatewayOutage(cluster) => write!(f, "a drill has taken out the gateways of cluster {cluster}"),
            Self::LinkCut(region) => write!(f, "a drill has cut the link to region {region}"),
            Self::NotThisPort(port) => write!(f, "does not serve port {port}"),
            Self::OtherRegion(region) => write!(f, "the name selects region {region} only"),
            Self::RegionExcluded(region, policy) => write!(f, "{policy} excludes region {region}"),
            Self::MutualTlsRequired(rule) => write!(f, "has no proxy, and {rule}"),
            Self::DirectInOtherCluster(id) => write!(f, "has no proxy, so only clients in cluster {id} can reach it"),
            Self::OtherNode => f.write_str("not on the client's node, and internalTrafficPolicy is Local"),
            Self::NotExported => f.write_str("not exported, and the client called the ServiceImport"),
            Self::Active => f.write_str("active"),
            Self::Standby => f.write_str("standby"),
            Self::Superseded(active) => write!(f, "passes its check too, but {active} is active"),
            Self::SamePod(other) => write!(f, "the same pod is called as {other}"),
        }
    }
}
