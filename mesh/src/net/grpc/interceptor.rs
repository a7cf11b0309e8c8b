//! Admission control for a listener. Checks each connection after its handshake and each call before its body is read.
//! Each daemon supplies its own policy.

use std::{any::Any, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use tonic::Status;

use super::{GrpcCaller, RefusalReason};
use crate::identity::RevocationId;

/// Admits or rejects connections and calls. Runs on every call, so it must be fast and must not block.
pub trait CallInterceptor: Send + Sync + 'static {
    /// Admits a new connection.
    ///
    /// # Errors
    /// Returns the reason to log. The connection is closed, at once unless there are [`Self::reserved_methods`].
    fn connection(&self, caller: &GrpcCaller) -> Result<AdmissionPermit, String>;

    /// Admits a call to `/package.Service/Method`. The permit is held until the response ends.
    ///
    /// # Errors
    /// Returns the status to send to the client.
    fn call(&self, caller: &GrpcCaller, method: &str) -> Result<AdmissionPermit, Status>;

    /// The methods that a client may call although its connection was not admitted. If there are any, the listener has room
    /// beyond its limit, and [`Self::connection`] must enforce that limit for the clients that may not use the room.
    fn reserved_methods(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns a future that closes the caller's connection when it completes.
    fn eviction(&self, _caller: &GrpcCaller) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// A guard that is held for the lifetime of an admitted connection or call.
#[derive(Default)]
pub struct AdmissionPermit {
    _held: Option<Box<dyn Any + Send + Sync>>,
    pub(super) request_bytes_max: Option<u64>,
}

impl AdmissionPermit {
    /// Creates a permit that drops `held` when it is released.
    #[must_use]
    pub fn holding(held: impl Send + Sync + 'static) -> Self {
        Self {
            _held: Some(Box::new(held)),
            request_bytes_max: None,
        }
    }

    /// Limits the size of the request body, in bytes.
    #[must_use]
    pub fn with_request_bytes_max(mut self, max: u64) -> Self {
        self.request_bytes_max = Some(max);
        self
    }
}

impl fmt::Debug for AdmissionPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdmissionPermit")
    }
}

/// Admits everything. For listeners whose handlers do their own authorization.
#[derive(Clone, Copy, Debug, Default)]
pub struct AllowAllInterceptor;

impl CallInterceptor for AllowAllInterceptor {
    fn connection(&self, _: &GrpcCaller) -> Result<AdmissionPermit, String> {
        Ok(AdmissionPermit::default())
    }

    fn call(&self, _: &GrpcCaller, _: &str) -> Result<AdmissionPermit, Status> {
        Ok(AdmissionPermit::default())
    }
}

/// Refuses every call of a revoked client. It counts against no limit, since others may have the same SPIFFE ID.
pub(super) struct RevokedCallerInterceptor(pub(super) RevocationId);

impl CallInterceptor for RevokedCallerInterceptor {
    fn connection(&self, _: &GrpcCaller) -> Result<AdmissionPermit, String> {
        Ok(AdmissionPermit::default())
    }

    fn call(&self, _: &GrpcCaller, _: &str) -> Result<AdmissionPermit, Status> {
        let status = Status::unauthenticated(format!("{} is revoked", self.0.subject()));
        Err(RefusalReason::Revoked.add_to(status))
    }
}

/// Admits only the reserved methods of `gate`, which did not admit the connection for `reason`.
pub(super) struct OverflowInterceptor {
    pub(super) gate: Arc<dyn CallInterceptor>,
    pub(super) reason: String,
}

impl CallInterceptor for OverflowInterceptor {
    fn connection(&self, _: &GrpcCaller) -> Result<AdmissionPermit, String> {
        Ok(AdmissionPermit::default())
    }

    fn call(&self, caller: &GrpcCaller, method: &str) -> Result<AdmissionPermit, Status> {
        if self.gate.reserved_methods().contains(&method) {
            return self.gate.call(caller, method);
        }
        Err(Status::unavailable(format!(
            "connection not admitted: {}; use another node",
            self.reason
        )))
    }
}
