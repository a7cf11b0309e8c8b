//! Fault injection: delays and aborts configured by a route rule, applied per request or per attempt.

use std::{future::poll_fn, time::Duration};

use mesh::rules::FaultInjection;

use crate::{
    http::body::ResponseWriter,
    outbound::{
        local_reply::{OutboundError, OutboundRequestError},
        upstream::{outcome::AttemptError, timeout::RequestDeadline},
    },
};

/// Injects a fault once per request, before retries and timeouts start.
pub(crate) async fn inject_request_fault(
    fault: &FaultInjection,
    rule: &str,
    is_delayed: &mut bool,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    match inject_attempt_fault(
        fault,
        rule,
        &mut RequestDeadline::default(),
        None,
        || *is_delayed = true,
        respond,
    )
    .await
    {
        Ok(_) => Ok(()),
        Err(AttemptError::Injected(refusal)) => Err((*refusal).into()),
        // No timeout is set, so any other error is a client disconnect.
        Err(_) => Err(OutboundRequestError::ClientDisconnected),
    }
}

/// Injects a fault into one attempt, subject to the request deadline and the per-try timeout. Returns the remaining
/// per-try timeout.
pub(crate) async fn inject_attempt_fault(
    fault: &FaultInjection,
    rule: &str,
    deadline: &mut RequestDeadline,
    mut per_try: Option<Duration>,
    on_delay: impl FnOnce(),
    respond: &mut impl ResponseWriter,
) -> Result<Option<Duration>, AttemptError> {
    if let Some((delay, _)) = fault.delay.filter(|(_, fraction)| fraction.includes(fastrand::f64())) {
        on_delay();
        let exceeded = per_try.filter(|limit| *limit <= delay);
        tokio::select! {
            () = tokio::time::sleep(exceeded.unwrap_or(delay)) => {}
            limit = poll_fn(|cx| deadline.poll(cx, true)) => return Err(AttemptError::TimedOut(limit)),
            () = poll_fn(|cx| respond.poll_disconnected(cx)) => return Err(AttemptError::ClientDisconnected),
        }
        if let Some(limit) = exceeded {
            return Err(AttemptError::PerTryTimeout(limit));
        }
        per_try = per_try.map(|limit| limit - delay);
    }
    match fault.abort.filter(|(_, fraction)| fraction.includes(fastrand::f64())) {
        Some((abort, _)) => {
            let error = OutboundError::fault_injected(rule, abort);
            Err(AttemptError::Injected(Box::new(error)))
        }
        None => Ok(per_try),
    }
}
