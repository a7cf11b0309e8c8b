//! Builds the inputs of a routing decision from a resolved destination. Deterministic, no I/O.

use super::{RouteQuery, RouteSource};
use crate::{
    model::{RegionId, Timestamp},
    route::RouteTarget,
    view::{ServiceEntry, View},
};

impl<'a> RouteQuery<'a> {
    #[doc(hidden)]
    #[must_use]
    pub fn for_target(
        view: &'a View,
        entry: &'a ServiceEntry,
        target: &'a RouteTarget,
        source: &'a RouteSource,
        prefer: &'a [RegionId],
        now: Timestamp,
    ) -> Self {
        Self {
            view,
            entry,
            port: target.port,
            subset: target.subset.as_deref(),
            routed_from: target.routed_from.as_ref(),
            region: target.region.as_ref(),
            source,
            prefer,
            now,
        }
    }
}
