//! Applies a workload's rate limits to a request. A small limit waits for the registry's decision.

use std::sync::Arc;

use http::request;
use mesh::rules::access::JwtClaims;

use super::{ConnectionAttributes, DenialResponse, InboundAuthorizer};

impl InboundAuthorizer {
    pub(crate) fn has_rate_limits(&self) -> bool {
        self.current.load().as_ref().is_some_and(|access| access.has_limits())
    }

    /// Counts an authorized request against its rate limits, and rejects it if an enforced one is exceeded.
    pub(crate) async fn check_rate_limits(
        &self,
        origin: &ConnectionAttributes,
        head: &request::Parts,
        token: Option<&JwtClaims>,
    ) -> Result<(), DenialResponse> {
        let Some(access) = self.current.load_full().filter(|access| access.has_limits()) else {
            return Ok(());
        };
        let caller = origin.client_name();
        let (mut exceeded, mut exceeded_dry_runs) = (None, Vec::<Arc<str>>::new());
        let mut pending = Vec::new();
        origin.with_attributes(Some((head, token)), |call| {
            access.for_each_limit(call, |(object, limits), name, limit| {
                if exceeded.is_some() || exceeded_dry_runs.contains(object) {
                    return;
                }
                if limits.is_dry {
                    if !self.usage.would_admit((object, &caller), name, limit) {
                        exceeded_dry_runs.push(Arc::clone(object));
                    }
                    return;
                }
                match self.usage.begin_admission((object, &caller), limits, name, limit) {
                    Ok(None) => {}
                    Ok(Some(admission)) => pending.push((Arc::clone(object), Arc::clone(limits), admission)),
                    Err(wait) => exceeded = Some((Arc::clone(object), Arc::clone(limits), wait)),
                }
            });
        });
        for (object, limits, admission) in pending {
            if exceeded.is_none()
                && let Some(wait) = admission.wait_for_rejection().await
            {
                exceeded = Some((object, limits, wait));
            }
        }
        let Some((object, limits, wait)) = exceeded else {
            for object in &exceeded_dry_runs {
                self.count_verdict("would-limit", object);
                self.log_request("would-limit", object, origin, Some((head, token)));
            }
            return Ok(());
        };
        self.count_verdict("limited", &object);
        Err(DenialResponse::rate_limited(&object, &limits.headers, wait))
    }
}
