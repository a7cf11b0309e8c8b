//! Proxies and peers of earlier releases: how they are recognized and what they are sent.

pub(crate) mod egress;
pub(crate) mod objects;
pub(crate) mod proxy_counts;
pub(crate) mod roots;
pub(crate) mod updates;

/// Whether this object must be rewritten for proxies of 0.2.0, which only current nodes can do.
pub(crate) fn needs_legacy_rewrite(kind: &str, body: &str) -> bool {
    objects::rewrite_for_0_2(kind, body) != objects::LegacyObjectRewrite::Unchanged
}

/// What both 0.1.0 and 0.2.0 announce as their version.
pub(crate) const AMBIGUOUS_VERSION: &str = "0.1.0";
const VERSION_0_2: &str = "0.2.0";

/// The release of a proxy or peer, which determines what it can decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClientVersion {
    /// Release 0.1.0: decodes no configuration objects, and expects tenant rate limits as per-proxy shares and quota
    /// leases.
    V0_1,
    /// Release 0.2.0: decodes configuration objects of up to 64 KiB.
    V0_2,
    Current,
}

impl ClientVersion {
    /// Detects the release from the announced version. `has_sign_of_0_2` distinguishes the two releases that announce
    /// the same one.
    pub(crate) fn detect(version: &str, has_sign_of_0_2: bool) -> Self {
        match version {
            AMBIGUOUS_VERSION if !has_sign_of_0_2 => Self::V0_1,
            AMBIGUOUS_VERSION | VERSION_0_2 => Self::V0_2,
            _ => Self::Current,
        }
    }

    /// The version to show to operators.
    pub(crate) fn display_version(self, announced: &str) -> &str {
        match self {
            Self::V0_2 => VERSION_0_2,
            Self::V0_1 | Self::Current => announced,
        }
    }
}
