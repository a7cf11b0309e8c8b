//! Supplies the traffic statistics that lease heartbeats report.

use std::{fmt, sync::Arc};

use proto::registry::v1::{InboundLoad, Traffic};

use super::ViewReader;

type TakeFn<T> = Arc<dyn Fn() -> Vec<T> + Send + Sync>;

/// Callbacks that drain the statistics collected since their last call.
#[derive(Clone)]
pub struct TrafficSource {
    pub(super) take_traffic: TakeFn<Traffic>,
    pub(super) take_load: TakeFn<InboundLoad>,
    pub(super) views: Option<ViewReader>,
}

impl TrafficSource {
    /// Wraps the callback `take`, which must report each request exactly once.
    pub fn new(take: impl Fn() -> Vec<Traffic> + Send + Sync + 'static) -> Self {
        Self {
            take_traffic: Arc::new(take),
            take_load: Arc::new(Vec::new),
            views: None,
        }
    }

    /// Also reports the inbound load that `take` returns. The reporter sets `over_ms`.
    #[must_use]
    pub fn with_load(self, take: impl Fn() -> Vec<InboundLoad> + Send + Sync + 'static) -> Self {
        Self {
            take_load: Arc::new(take),
            ..self
        }
    }

    /// Tags the reports with the drills in `views`, and reports more often while there are any.
    #[must_use]
    pub fn with_drills(self, views: ViewReader) -> Self {
        Self {
            views: Some(views),
            ..self
        }
    }
}

impl fmt::Debug for TrafficSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TrafficSource")
    }
}
