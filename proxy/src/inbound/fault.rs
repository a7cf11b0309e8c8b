//! Injects the delays and errors of a drill, so that clients take them for the application's own.
//!
//! Only clients with a mesh certificate are affected. Plaintext connections include the health checks of kubelets and
//! load balancers, and a drill's guards do not see them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http::{StatusCode, response};
use mesh::{health::SingleActiveEvidence, model::ServiceName, runtime::clock, subscribe::ViewReader};

use super::delivery_error::{DeliveryError, unless_disconnected};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
        exchange, grpc,
    },
    telemetry::{ObservedResponder, ProxyTelemetry},
};

const GRPC_UNAVAILABLE: u16 = 14;
const GRPC_HEALTH_PREFIX: &str = "/grpc.health.v1.Health/";
const ERROR_TEXT: &str = "isthmus: error injected by a drill\n";

/// What happens to one request or connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DrawnFault {
    delay: Duration,
    error: Option<StatusCode>,
}

/// Applies the faults in the view to this workload's services.
pub(crate) struct FaultInjector {
    views: ViewReader,
    telemetry: Arc<ProxyTelemetry>,
    /// Whether the view has any fault. Without one, a request reads nothing else.
    is_active: AtomicBool,
}

impl FaultInjector {
    pub(super) fn new(views: ViewReader, telemetry: Arc<ProxyTelemetry>) -> Self {
        Self {
            views,
            telemetry,
            is_active: AtomicBool::new(false),
        }
    }

    /// Follows the view. Never returns.
    pub(super) async fn watch_faults(&self) {
        let mut views = self.views.clone();
        loop {
            let is_active = views.load().injected_faults(clock::wall()).next().is_some();
            self.is_active.store(is_active, Ordering::Relaxed);
            if views.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Delays or fails an authorized request. Call it before the concurrency limit, which would otherwise learn the
    /// delay as the application's latency.
    pub(super) async fn apply_to_request(
        &self,
        service: &ServiceName,
        call: &ProxyRequest,
        body: &mut impl ReadBody,
        respond: &mut ObservedResponder<'_, impl ResponseWriter>,
    ) -> Result<(), DeliveryError> {
        if call.is_grpc && call.head.uri.path().starts_with(GRPC_HEALTH_PREFIX) {
            return Ok(());
        }
        let fault = self.draw(service);
        if !fault.delay.is_zero() {
            respond.summary.mark_injected_delay();
            unless_disconnected(tokio::time::sleep(fault.delay), body, respond).await?;
        }
        let Some(status) = fault.error else { return Ok(()) };
        respond.summary.mark_injected_error();
        Err(DeliveryError::Injected(status))
    }

    /// Delays an authorized TCP connection. Returns whether it must then be refused.
    pub(super) async fn apply_to_connection(&self, service: &ServiceName) -> bool {
        let fault = self.draw(service);
        if !fault.delay.is_zero() {
            tokio::time::sleep(fault.delay).await;
        }
        fault.error.is_some()
    }

    /// Draws and counts the fault for one request. Of several drills, the longest delay applies.
    fn draw(&self, service: &ServiceName) -> DrawnFault {
        let (view, mut drawn) = (self.views.load(), DrawnFault::default());
        // A stale primary would take its failed probes for a real failure, and keep the clients after the drill.
        if SingleActiveEvidence::find(&view, service).is_some_and(|it| !it.others.is_empty()) {
            return drawn;
        }
        for fault in view.injected_faults(clock::wall()).filter(|it| it.service == *service) {
            drawn.delay = drawn.delay.max(fault.delay);
            if fastrand::u8(..100) < fault.error_percent {
                drawn.error = StatusCode::from_u16(fault.status).ok();
            }
        }
        if drawn != DrawnFault::default() {
            self.telemetry.count_injected_fault(service);
        }
        drawn
    }
}

/// Builds an injected error. It has no `x-isthmus-reason`, by which the client's proxy would tell it from an error of the
/// application.
pub(super) fn build_error_response(status: StatusCode, is_grpc: bool) -> (response::Parts, String) {
    if is_grpc {
        let mut head = exchange::new_response_head(StatusCode::OK);
        grpc::set_trailers_only_error(&mut head.headers, GRPC_UNAVAILABLE, ERROR_TEXT);
        return (head, String::new());
    }
    let has_body = !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let text = if has_body { ERROR_TEXT } else { "" };
    (exchange::new_response_head(status), text.to_owned())
}
