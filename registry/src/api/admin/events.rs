//! Lists recent catalog changes as seen by this node.

use mesh::model::Timestamp;
use proto::admin::v1 as pb;

use super::{AdminHandler, lookup};
use crate::{api::fields::parse_optional, node::context::ApiResult};

/// Used when the request specifies no time window: one hour.
const DEFAULT_WINDOW_MS: i64 = 3_600_000;

impl AdminHandler {
    pub(crate) async fn list_events(&self, request: pb::ListEventsRequest) -> ApiResult<pb::EventList> {
        let reading = self.read_local().await?;
        let service = parse_optional("service", &request.service)?;
        // Accept a deleted service if it still has events.
        if let Some(service) = &service
            && let Err(unknown) = lookup::require_service(&reading.state, service)
        {
            let name = service.to_string();
            let events = self.context.events.list(Timestamp(0), Some(service));
            if events.iter().all(|event| event.name != name) {
                return Err(unknown);
            }
        }
        let span = match request.within_ms {
            0 => DEFAULT_WINDOW_MS,
            ms => i64::try_from(ms).unwrap_or(i64::MAX),
        };
        let from = Timestamp(self.context.now().0.saturating_sub(span));
        Ok(pb::EventList {
            position: Some(reading.position),
            events: self.context.events.list(from, service.as_ref()),
            since_ms: self.context.events.coverage_start().0,
        })
    }
}
