//! The region's latest measurements for the health assessment, so that frequent readers share one query of the nodes.

use std::{collections::BTreeMap, sync::Arc};

use mesh::{
    health::RegionEvidence,
    model::{EndpointId, ServiceName, Timestamp},
    route::report::EndpointCondition,
};
use tokio::{sync::Mutex, time::Instant};

/// What the proxies of all nodes have recently reported.
#[derive(Debug, Default)]
pub(crate) struct HealthMeasurements {
    pub(crate) measured_at: Timestamp,
    /// By service and serving region. Only the requests are filled in.
    pub(crate) requests: BTreeMap<ServiceName, BTreeMap<String, RegionEvidence>>,
    /// By endpoint or gateway ID. `None` means ejected for an unknown cause.
    pub(crate) conditions: BTreeMap<String, Vec<Option<EndpointCondition>>>,
    /// The endpoints that have conditions, by service.
    pub(crate) reported: BTreeMap<ServiceName, Vec<EndpointId>>,
    /// The API addresses of the nodes that did not respond.
    pub(crate) unanswered: Vec<String>,
}

/// The latest measurements and when they arrived. The lock is held during a query, so that other readers wait for it.
pub(crate) type HealthCache = Mutex<Option<(Instant, Arc<HealthMeasurements>)>>;
