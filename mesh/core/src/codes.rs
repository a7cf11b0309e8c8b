//! The states and causes that the admin API carries as text; the protobuf files explain each value. The texts never
//! change, and a later release may add more. Deterministic, no I/O.

/// The `Drill.kind` of an evacuation that holds until it is undone.
pub const EVACUATION_KIND: &str = "evacuation";

/// Defines an enum that a message's field can be compared with, parsed into and set from.
macro_rules! codes {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            $($variant,)*
            /// A code of a later release, or "unknown" itself.
            Unknown,
        }

        impl $name {
            #[must_use]
            pub fn from_code(code: &str) -> Self {
                match code {
                    $($code => Self::$variant,)*
                    _ => Self::Unknown,
                }
            }

            #[must_use]
            pub const fn code(self) -> &'static str {
                match self {
                    $(Self::$variant => $code,)*
                    Self::Unknown => "unknown",
                }
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.code().to_owned()
            }
        }

        impl PartialEq<$name> for String {
            fn eq(&self, other: &$name) -> bool {
                $name::from_code(self) == *other
            }
        }
    };
}

codes! {
    /// `PredictedProblem.cause`: why traffic would not move, or what an operator should know before it does.
    PredictionCause {
        NoEndpoint = "no-endpoint",
        NotExported = "not-exported",
        Unreachable = "unreachable",
        Residency = "residency",
        Denied = "denied",
        Overloaded = "overloaded",
        Failing = "failing",
        Partial = "partial",
        Unproven = "unproven",
        Members = "members",
        Promote = "promote",
    }
}

codes! {
    /// `DrillVerdict.cause`: why a drill did not succeed.
    VerdictCause {
        None = "",
        Breach = "breach",
        NotServed = "not-served",
        NotMoved = "not-moved",
        NoTraffic = "no-traffic",
        NoMeasurements = "no-measurements",
        NoEffect = "no-effect",
        LeaseExpired = "lease-expired",
        RegistryUnavailable = "registry-unavailable",
        Ended = "ended",
        Incident = "incident",
        Rejected = "rejected",
        Command = "command",
    }
}

codes! {
    /// `DrillGuardStatus.state`.
    GuardState {
        Ok = "ok",
        Breached = "breached",
        NoData = "no-data",
    }
}

codes! {
    /// `ObjectOutcome.change`: what an apply did to one object.
    ApplyResult {
        Created = "created",
        Changed = "changed",
        Unchanged = "unchanged",
        Removed = "removed",
        Absent = "absent",
        Skipped = "skipped",
        Refused = "refused",
    }
}

codes! {
    /// `Admission.verdict`, and what a change of policies would do to a caller's requests.
    CallVerdict {
        None = "",
        Allowed = "allowed",
        Refused = "refused",
        Partly = "partly",
        Asked = "asked",
        Depends = "depends",
    }
}

codes! {
    /// `Reach.fault`: why a probe of a port failed.
    ProbeFault {
        Address = "address",
        Name = "name",
        Refused = "refused",
        Silent = "silent",
        NotTls = "not-tls",
        UnknownDomain = "unknown-domain",
        WrongCa = "wrong-ca",
        Expired = "expired",
        NotYetValid = "not-yet-valid",
        WrongIdentity = "wrong-identity",
        BadCertificate = "bad-certificate",
        Rejected = "rejected",
        ProbeFailed = "probe-failed",
    }
}

codes! {
    /// `RevocationGap.cause`: why a revocation may not be in effect.
    GapState {
        Pending = "pending",
        Unreachable = "unreachable",
        Outdated = "outdated",
        Lost = "lost",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_of_a_later_release_equals_no_known_one() {
        let (known, later) = (String::from(GuardState::NoData), String::from("paused"));
        assert_eq!(known, "no-data");
        assert_eq!(known, GuardState::NoData);
        assert_ne!(later, GuardState::NoData);
        assert_eq!(later, GuardState::Unknown);
    }
}
