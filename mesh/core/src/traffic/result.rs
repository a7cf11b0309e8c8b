//! How a request ended. Ejection, failover, retries, telemetry and health all read this one classification.
//! Deterministic, no I/O.

macro_rules! reasons {
    ($($name:ident = $code:literal, $flags:literal, $failure:literal;)*) => {
        /// Why a request ended without the application's complete response.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Reason { $($name),* }

        /// Each reason's code, Envoy's response flags for it, and its name in traffic reports.
        const REASONS: &[(Reason, &str, &str, &str)] = &[$((Reason::$name, $code, $flags, $failure)),*];
    };
}

reasons! {
    // Given by the client's proxy.
    Unreachable = "unreachable", "UH", "unreachable";
    Overflow = "overflow", "UO", "over-capacity";
    ExternalFailed = "outside", "UF", "application-down";
    BrokenOff = "broken-off", "UC", "broken-off";
    TimedOut = "timed-out", "UT", "timed-out";
    UnknownService = "unknown-service", "NR", "unknown-service";
    NoRule = "no-rule", "NR", "unknown-service";
    EgressDenied = "egress-denied", "NR", "denied";
    EndpointsUnknown = "endpoints-unknown", "NC", "no-backend";
    NoBackend = "no-backend", "NC", "no-backend";
    OverQuota = "over-quota", "RL", "over-quota";
    WrongProtocol = "wrong-protocol", "DPE", "bad-request";
    Loop = "loop", "DPE", "bad-request";
    // Given by the server's proxy.
    OverCapacity = "over-capacity", "UO", "over-capacity";
    ApplicationDown = "application-down", "UF", "application-down";
    ApplicationClosing = "application-closing", "UC", "application-down";
    ApplicationFrozen = "application-frozen", "UF", "application-down";
    ApplicationBrokeOff = "application-broke-off", "UC", "broken-off";
    OverLimit = "over-limit", "RL", "over-limit";
    RefusedByProvider = "refused-by-provider", "UAEX", "denied";
    ProviderDown = "provider-down", "UAEX", "unreachable";
    NoUpgrade = "no-upgrade", "DPE", "bad-request";
    AccessDenied = "access-denied", "-", "denied";
    BadToken = "bad-token", "-", "denied";
    NotServed = "not-served", "-", "unreachable";
    NotAllowed = "not-allowed", "-", "denied";
    NotExported = "not-exported", "-", "denied";
    // Given by either.
    BadRequest = "bad-request", "DPE", "bad-request";
    BadResponse = "bad-response", "UPE", "broken-off";
    FaultInjected = "fault-injected", "FI", "fault-injected";
    // Never sent in a response.
    ClientLeft = "caller-left", "DC", "caller-left";
    Drained = "drained", "UC", "";
    LinkCut = "link-cut", "UC", "unreachable";
    Unknown = "refused", "-", "unreachable";
}

impl Reason {
    pub fn all() -> impl Iterator<Item = Self> {
        REASONS.iter().map(|(reason, ..)| *reason)
    }

    /// Parses the value of `x-isthmus-reason`. A code of a later release is [`Self::Unknown`].
    #[must_use]
    pub fn from_code(code: &[u8]) -> Self {
        let known = Self::all().find(|reason| reason.code().as_bytes() == code);
        known.unwrap_or(Self::Unknown)
    }

    #[must_use]
    pub fn code(self) -> &'static str {
        REASONS[self as usize].1
    }

    #[must_use]
    pub fn response_flags(self) -> &'static str {
        REASONS[self as usize].2
    }

    /// Its key in [`super::RequestStats::failed`].
    #[must_use]
    pub fn failure_name(self) -> &'static str {
        REASONS[self as usize].3
    }

    /// Whether the server's proxy returned the request before the application saw it. An application cannot claim
    /// that, because its proxy removes the header.
    #[must_use]
    pub fn is_unprocessed(self) -> bool {
        use Reason::{ApplicationClosing, ApplicationDown, ApplicationFrozen, NotServed, OverCapacity};
        matches!(
            self,
            ApplicationDown | ApplicationClosing | ApplicationFrozen | NotServed | OverCapacity
        )
    }

    /// Whether a policy or a rate limit rejected the client.
    #[must_use]
    pub fn is_denial(self) -> bool {
        matches!(self.failure_name(), "denied" | "over-quota" | "over-limit")
    }
}

/// What an attempt says about the application behind its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// It has not ended.
    InFlight,
    /// Any complete response but a server error.
    Succeeded,
    /// A server error in HTTP or gRPC, or a response that was cut off.
    Failed,
    /// The client disconnected or a timeout expired before the end of the response, or the application was found frozen.
    Abandoned,
    /// The server's proxy was at capacity and returned the request unprocessed.
    Shed,
    /// The attempt says nothing about the application, as when a policy denies it.
    Ignored,
    /// An error with which applications shed load: 503, `UNAVAILABLE` or `RESOURCE_EXHAUSTED`.
    Rejected,
}

/// How a request, or one attempt of it, ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestResult {
    /// The HTTP status, or 0 if there was no response.
    pub status: u16,
    /// The gRPC status, from the headers or the trailers.
    pub grpc: Option<u8>,
    pub reason: Option<Reason>,
}

impl RequestResult {
    #[must_use]
    pub fn outcome(self) -> AttemptOutcome {
        match (self.reason, self.status, self.grpc) {
            (Some(Reason::OverCapacity), ..) => AttemptOutcome::Shed,
            (Some(Reason::ApplicationFrozen), ..) => AttemptOutcome::Abandoned,
            // Ejection deals with an application that cannot be reached.
            (Some(reason), ..) if reason.is_unprocessed() || reason.is_denial() => AttemptOutcome::Ignored,
            (None, 503, _) | (None, _, Some(8 | 14)) => AttemptOutcome::Rejected,
            // Among the gRPC errors, UNIMPLEMENTED is the client's mistake.
            (_, 500.., _) | (_, _, Some(2 | 4 | 13..=15)) => AttemptOutcome::Failed,
            (Some(Reason::BrokenOff | Reason::BadResponse), ..) => AttemptOutcome::Failed,
            (Some(Reason::ClientLeft | Reason::TimedOut), ..) => AttemptOutcome::Abandoned,
            (Some(_), ..) => AttemptOutcome::Ignored,
            (None, ..) => AttemptOutcome::Succeeded,
        }
    }

    #[must_use]
    pub fn is_unprocessed(self) -> bool {
        self.reason.is_some_and(Reason::is_unprocessed)
    }

    /// Whether the application blamed the request: with a 4xx status, or a gRPC status that corresponds to one.
    #[doc(hidden)]
    #[must_use]
    pub fn is_client_error(self) -> bool {
        self.reason.is_none() && matches!((self.status, self.grpc), (400..500, _) | (_, Some(1 | 3 | 5..=12 | 16)))
    }

    /// Whether the application sent its client elsewhere, as to a login or maintenance page.
    #[doc(hidden)]
    #[must_use]
    pub fn is_redirect(self) -> bool {
        self.reason.is_none() && matches!(self.status, 301..=303 | 307 | 308)
    }

    /// Whether the application responded, but its response could not be forwarded.
    #[must_use]
    pub fn is_bad_response(self) -> bool {
        self.reason == Some(Reason::BadResponse) || (self.reason, self.status) == (Some(Reason::NoUpgrade), 502)
    }

    /// Whether the status is 502, 503 or 504, a failure that another endpoint may not have.
    #[must_use]
    pub fn is_gateway_error(self) -> bool {
        matches!(self.status, 502..=504) && !self.is_bad_response()
    }

    /// Its key in [`super::RequestStats::failed`], or `None` if the client did not see a failure. An application's own
    /// 4xx responses are none.
    #[must_use]
    pub fn failure_name(self) -> Option<&'static str> {
        let grpc_failure = match self.grpc {
            Some(2) => Some("grpc-unknown"),
            Some(4) => Some("grpc-deadline-exceeded"),
            Some(12) => Some("grpc-unimplemented"),
            Some(13) => Some("grpc-internal"),
            Some(14) => Some("grpc-unavailable"),
            Some(15) => Some("grpc-data-loss"),
            _ => None,
        };
        let Some(reason) = self.reason else {
            return match self.status {
                0 => Some("no-answer"),
                500 => Some("500"),
                502 => Some("502"),
                503 => Some("503"),
                504 => Some("504"),
                501 | 505.. => Some("5xx"),
                _ => grpc_failure,
            };
        };
        let name = match (reason, self.status) {
            (Reason::Drained, _) => return None,
            (Reason::Unknown, 401 | 403) => "denied",
            (Reason::Unknown, 429) => "over-limit",
            _ => reason.failure_name(),
        };
        // A response that was cut off may have a success status. An authorization provider may redirect to a login page.
        let is_failed = matches!(self.status, 0 | 500..)
            || reason.response_flags() == "UC"
            || reason == Reason::ProviderDown
            || grpc_failure.is_some();
        let is_rejected = matches!(name, "denied" | "over-quota" | "over-limit");
        (is_failed || is_rejected && (self.status >= 400 || self.grpc.is_some())).then_some(name)
    }
}
