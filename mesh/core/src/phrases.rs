//! Parts of messages that another component recognizes, where a released type carries only text. Both sides use these
//! constants. Do not reword them: the other side may run another release. Deterministic, no I/O.

/// In the error of a TLS handshake. The CLI then suggests a newer trust bundle.
pub const WRONG_CA: &str = "not signed by a CA";
/// A certificate is from a trust domain without a bundle. Its name and a semicolon follow.
pub const UNKNOWN_TRUST_DOMAIN: &str = "unknown trust domain";
/// In a peer's last error. `isthmus doctor` then reports a warning instead of a fault.
pub const LINK_CUT: &str = "link cut by drill";
/// In the verdict of `isthmus why`, which repeats the outage above the observed traffic.
pub const FALLBACK_SERVES: &str = "is down, so its fallback";
/// In a warning about an EnvoyFilter, which `isthmus migrate` reports as an error.
pub const ONLY_FOR_ENVOY: &str = "has no effect: isthmus does not use Envoy";
